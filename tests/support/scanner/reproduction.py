"""Runs the reproduction commands of findings, and judges whether their output shows the weakness."""

import asyncio
import os
import re
import shutil
import signal
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import orjson

from runlane.core.redaction.scrub import scrub_text
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.web_detectors import find_match
from runlane.scanning.tools.checks import Check, builtin_checks, list_classes
from runlane.scanning.tools.checks.model import PATH_DETECTORS, search
from runlane.scanning.tools.redaction import mask_command, redact_record
from runlane.scanning.tools.urls import parse_url

CLIENTS = ("curl", "dig", "ldapsearch", "nmap", "openssl", "smbclient", "socat", "ssh-keyscan")
SIGNS = {
    **dict.fromkeys(list_classes()["exposed-services"], r"/tcp +open "),
    "dns-open-resolver": r"flags: qr[a-z ]* ra",
    "epmd-no-auth": "epmd_port: ",
    "grpc-no-auth": r"grpc\.reflection\.|temporal\.api\.",
    "mcp-no-auth": '"serverInfo"|event: endpoint',
    "ipmi-exposed": r"IPMI-\d",
    "jdwp-no-auth": "Initializing jdb",
    "ldap-cleartext": "ldap_start_tls: (Protocol error|Server is unavailable)",
    "mdns-exposed": "status: NOERROR",
    "memcached-udp": "memcached-info: ",
    "mysql-no-auth": r"Current user:\s+(root)?@",
    "netbios-exposed": "<00> - ",
    "ntp-control-queries": "associd=0 ",
    "postgresql-cleartext": "server does not support SSL",
    "postgresql-no-auth": "List of databases",
    "rdp-no-nla": "(Native RDP|SSL): SUCCESS",
    "rdp-weak-encryption": "Native RDP: SUCCESS",
    "rpcbind-exposed": "portmapper",
    "smb-signing-optional": "enabled but not required",
    "smb-v1": "SMBv1",
    "tftp-exposed": r"curl: \(6[89]\)",
    "vnc-no-auth": r"None \(1\)|does not require authentication",
    "x11-no-auth": "access is granted",
    "ldap-anonymous": r"(?m)^dn: \w",
    "open-zone-transfer": r"XFR size: \d+",
    "rsync-no-auth": "@RSYNCD: OK",
    "shell-no-auth": r"[#$] ",
    "smb-guest-share": "blocks available",
    "ssh-sha1": "diffie-hellman-group14-sha1|ssh-rsa",
    "ssh-weak-algorithms": "group(1|-exchange)-sha1|ssh-dss|-cbc|hmac-md5",
    "ssh-weak-host-key": r"^1\d{3} .*\(RSA\)",
    "tls-3des": "TLS_\\w+_3DES_",
    "tls-anonymous-cipher": "Ciphersuite: A(EC)?DH-",
    "tls-common-name-only": r"\A(?!.*Alternative Name).*Subject: .*Signature Value",
    "tls-expired": "certificate has expired|alert.*Not After",
    "tls-expiring": "Not After : ",
    "tls-invalid-chain": "verify error.*(expired|not yet valid|invalid CA|purpose|signature fail|issuer)",
    "tls-name-mismatch": "(?i)hostname mismatch",
    "tls-obsolete-version": r"Protocol version: TLSv1(\.1)?\n",
    "tls-self-signed": "self.signed certificate",
    "tls-untrusted": "unable to get local issuer|self.signed certificate in",
    "tls-weak-cipher": r"TLS_\w+_(NULL|RC4|DES|IDEA)_",
    "tls-weak-key": r"PKEY: \w+, (1\d\d|512|768|1\d{3}) \(bit\)",
    "tls-weak-signature": r"sigalg: \S*(SHA1|MD5)",
    "unlisted-zone-transfer": r"XFR size: \d+",
}
"""What the clients print for the checks that have no patterns of their own."""
_RAW_OUTPUT = "cat() { command cat; }\n"
_ATTEMPTS = 3
"""A replay has fixed pauses, which a busy server can miss."""


async def find_unproven(findings: Iterable[Mapping[str, Any]]) -> list[str]:
    """Describe each finding that lacks a transcript, or whose command does not show the weakness.

    The commands are run as the inventory stores them. One whose client is not installed is left out,
    and so is a `client` whose output is not in `SIGNS`.
    """
    problems = await asyncio.gather(*(_judge(orjson.loads(redact_record(orjson.dumps(f)))) for f in findings))
    return [each for each in problems if each]


async def _judge(finding: Mapping[str, Any]) -> str | None:
    check, transcript = builtin_checks()[finding["check"]], scrub_text(finding.get("transcript", ""))
    command = mask_command(finding.get("reproduction", ""), scrub_text)
    if not (command and re.search("(?m)^< .", transcript)):
        return f"{check.id} has no command or no response: {finding}"
    if not all(shutil.which(each) for each in CLIENTS if re.search(f"(?m)(^| ){each} ", command)):
        return None
    if check.client and "socat" not in command and not _can_judge_client(check):
        return None
    output = b""
    for password in (check.list_passwords() or [b""]) * _ATTEMPTS:
        process = await asyncio.create_subprocess_exec(
            *("sh", "-c", _RAW_OUTPUT + command),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT if check.client else asyncio.subprocess.DEVNULL,
            env={"PATH": os.environ["PATH"], "PASSWORD": password.decode()},
            start_new_session=True,
        )
        assert process.stdout
        output = b""
        try:
            while data := await process.stdout.read(2**20):
                output += data
                # A replay only ends when it has waited for more, so do not wait for that.
                if "socat" in command and _shows_weakness(check, finding, output):
                    return None
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.communicate()
        if _shows_weakness(check, finding, output):
            return None
    return f"{check.id}: {command} printed {output[:3_000]!r}"


def _can_judge_client(check: Check) -> bool:
    return check.id in SIGNS and shutil.which(check.client.split()[0]) is not None


def _shows_weakness(check: Check, finding: Mapping[str, Any], output: bytes) -> bool:
    text, transcript = output.decode(errors="replace"), finding["transcript"]
    if check.id in SIGNS and not (check.client and "socat" in finding["reproduction"]):
        return re.search(SIGNS[check.id], text, re.DOTALL) is not None
    if check.http and check.http.detector not in PATH_DETECTORS:
        head, _, body = output.partition(b"\r\n\r\n")
        status, *lines = head.decode(errors="replace").split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (each.partition(":") for each in lines)}
        url = parse_url(finding["url"])
        response = WebResponse(
            url, int(status.split()[1]) if status else 0, headers, (), body, False, 0, None
        )
        return find_match(check.http, response) is not None
    if check.http and check.http.detector == "openapi":  # One body runs into the next response.
        return text.count("HTTP/1.1 200") == str(transcript).count("< HTTP 200")
    if check.http or check.detector == "dns":
        return _repeats_transcript(transcript, text, finding["reproduction"])
    assert not check.detector, f"Add {check.id} to SIGNS."
    groups: dict[str, bytes] = {}
    for exchange in [check.udp] if check.udp else check.tcp:
        if exchange.when and exchange.when not in groups:
            continue
        starts = range(min(len(output), 2_000))
        start = next((n for n in starts if search(exchange.expect, output[n:]) is not None), None)
        if start is None:
            return False
        groups |= search(exchange.expect, output[start:]) or {}
        output = output[start + 1 :]
    return True


def _repeats_transcript(transcript: str, output: str, command: str) -> bool:
    """Return whether `curl` got the transcript's statuses, and `dig` its records and errors."""
    if "-sS " not in command and re.findall(r"(?m)^< HTTP (\d+)", transcript) != re.findall(
        r"(?m)^HTTP/\S+ (\d+)", output
    ):
        return False
    records = re.sub(r"\s+\d+\s+IN\s+(\w+)\s+", r" \1 ", output)
    errors = re.findall(r"(?m)^< ([A-Z]+), no such record", transcript)
    return all(f"status: {each}" in output for each in errors) and all(
        each in records for each in re.findall(r"(?m)^< (\S+\. [A-Z]+ .*)", transcript)
    )
