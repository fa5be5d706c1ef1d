"""The transcript and the reproduction command of a finding, built from what the probe sent and received.

Commands are POSIX shell text. They repeat the scan's request to the same address under the same name, and
contain no credential. A scanned server chooses many of their words, so all go through `join_command`.
"""

import base64
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype

from runlane.core.hosts import format_endpoint
from runlane.scanning.probes.excerpts import escape_bytes, make_excerpt
from runlane.scanning.probes.resolver import ZoneTransfer
from runlane.scanning.probes.responses import USER_AGENT, WebResponse
from runlane.scanning.probes.tls import TlsSession, describe_session
from runlane.scanning.probes.web_detectors import format_headers
from runlane.scanning.tools.checks.model import PLACEHOLDER, Check, HttpRule, Proof
from runlane.scanning.tools.redaction import redact_urls

_PASSWORD_NOTE: Final = "# Set the variable PASSWORD to the default from the product documentation.\n"  # noqa: S105
_HEADERS_NOTE: Final = "# Put the headers that the evidence masks in the file headers.txt.\n"
_PRINT: Final = " | cat -v"
"""Keeps a server's escape sequences away from the terminal."""
_PLAIN_WORD: Final = re.compile(r"[\w.:=@,+-]+|/dev/null", re.ASCII)
_PRINTF_SPECIAL: Final = re.compile(rb"([^ -~]|['\\%]|^-)([0-7]?)")
_PRINTF_ESCAPES: Final = {b"\r": rb"\r", b"\n": rb"\n", b"%": b"%%"}
_OPENSSL_VERSIONS: Final = {"TLSv1": "-tls1", "TLSv1.1": "-tls1_1", "TLSv1.2": "-tls1_2"}
_MAX_RECORDS: Final = 5


@dataclass(frozen=True, slots=True)
class Endpoint:
    host: str
    address: str
    port: int

    def __str__(self) -> str:
        return format_endpoint(self.address, self.port)


@dataclass(frozen=True, slots=True)
class Turn:
    """One request on a connection, which is empty for a greeting, and the response that matched `pattern`."""

    request: bytes
    response: bytes
    pattern: str
    elapsed_s: float = 0


def join_command(*words: object) -> str:
    """Quote words for a shell. Unlike `shlex.join`, this quotes URLs, in which `***` may later be put."""
    texts = ("".join(each if each.isprintable() else "?" for each in str(word)) for word in words)
    return " ".join(
        text if _PLAIN_WORD.fullmatch(text) else "'" + text.replace("'", "'\\''") + "'" for text in texts
    )


def combine(proofs: Iterable[Proof]) -> Proof:
    distinct = dict.fromkeys(proofs)
    return Proof(
        "\n".join(each.transcript for each in distinct),
        "\n".join(dict.fromkeys(each.reproduction for each in distinct)),
    )


def prove_http(check: Check | None, response: WebResponse, *, verifies_tls: bool = False) -> Proof:
    """Describe a response of `WebClient`, with the matches of the check's patterns."""
    request, rule = response.request, (check and check.http) or HttpRule()
    if request is None:
        raise ValueError(f"The response of {response.url} has no request.")
    url, headers, body = request.url, dict(request.headers), request.body.encode()
    common = [
        *("curl", "-sS" if verifies_tls else "-sSk", "-m", 15, "--noproxy", "*", "-A", USER_AGENT),
        *("--path-as-is", "--connect-to", f"::{format_endpoint(response.address, url.port)}"),
    ]
    note, feed, login, options = "", "", "", ["-i", "--http1.1"]
    options += () if response.is_mislabeled else ("--compressed",)
    masked = list(request.private_headers)
    if check and check.default_login and (basic := headers.get("Authorization", "")).startswith("Basic "):
        del headers["Authorization"]
        masked.append("Authorization")
        user = base64.b64decode(basic.removeprefix("Basic ")).decode().partition(":")[0]
        note, login = _PASSWORD_NOTE, f' --user {join_command(user)}:"$PASSWORD"'
    options += ("-X", request.method) if request.method != "GET" else ()
    for name, value in headers.items():
        options += ("-H", f"{name}: {value}")
    if body:
        note += _PASSWORD_NOTE if _mask_passwords(body, check) != body else ""
        feed = f"{_format_printf(body, check)} | "
        options += ("--data-binary", "@-", *(() if "Content-Type" in headers else ("-H", "Content-Type:")))
    elif request.cookie_url:
        source = redact_urls(str(request.cookie_url))
        feed = f"{join_command(*common, '-o', '/dev/null', '-c', '-', source)} | "
        options += ("-b", "-")
    if request.needs_headers:
        note += _HEADERS_NOTE
        options += ("-H", "@headers.txt")
    limit = " | head -c 4096" if b"\0" in response.body[:4_096] else ""
    command = f"{join_command(*common, *options)}{login} {join_command(redact_urls(str(url)))}{limit}"
    sent = [
        redact_urls(f"{request.method} {url.path}{'?' * bool(url.query)}{url.query} HTTP/1.1"),
        *(f"{name}: {value}" for name, value in ({"Host": url.authority} | headers).items()),
        *(f"{name}: ***" for name in masked),
        *([_mask_passwords(body, check).decode()] if body else []),
    ]
    received = [f"HTTP {response.status}", *_describe_content(rule, response)]
    return Proof(_format_transcript(sent, received), note + feed + command + _PRINT)


def _describe_content(rule: HttpRule, response: WebResponse) -> list[str]:
    lines = [
        f"{name}: {response.headers[name]}" for name in ("server", "content-type") if name in response.headers
    ]
    if rule.detector == "headers":
        lines += (f"{name}: ***" for name in response.headers if name not in ("server", "content-type"))
    if not rule.match and response.page.title:
        lines.append(f"...<title>{response.page.title}</title>...")
    header_patterns = [rule.match_headers] if rule.match_headers else []
    for data, patterns in ((format_headers(response), header_patterns), (response.body, rule.match)):
        excerpt = make_excerpt(data, patterns, rule.ignore)
        if excerpt.strip(b"."):
            lines.append(b" ".join(excerpt.split()).decode(errors="surrogateescape"))
    return lines


def prove_dialogue(
    check: Check | None, endpoint: Endpoint, turns: Sequence[Turn], *, transport: str
) -> Proof:
    """Describe the turns of a connection over `tcp`, `tls` or `udp`, and how to repeat them."""
    lines, steps = [], []
    for turn in turns:
        if turn.request:
            lines.append(f"> {escape_bytes(_mask_passwords(turn.request, check))}")
            steps.append(_format_printf(turn.request, check))
        lines.append(f"< {escape_bytes(_mask_passwords(make_excerpt(turn.response, [turn.pattern]), check))}")
        steps.append(f"sleep {math.ceil(turn.elapsed_s + 0.5)}")
    if check and {name for each in check.tcp for name in PLACEHOLDER.findall(each.send)} - {"value"}:
        # The requests quote the server's responses, which change and may be secret.
        sent = iter([each.send for each in check.tcp if each.send and not each.when])
        lines = [f"> {next(sent, '***')}" if line.startswith(">") else line for line in lines]
        command = join_command("runlane", "config", "check", "try", f"{check.id}.yaml", endpoint)
    else:
        command = _format_replay(steps, endpoint, transport)
    if check and check.client and transport != "tls":  # Each client has its own options for TLS.
        command = _format_client(check.client, endpoint)
    return Proof("\n".join(lines), _PASSWORD_NOTE * ("$PASSWORD" in command) + command)


def _format_client(client: str, endpoint: Endpoint) -> str:
    values = {"address": endpoint.address, "port": endpoint.port, "endpoint": endpoint}
    words = [PLACEHOLDER.sub(lambda name: str(values.get(name[1], "")), each) for each in client.split()]
    words += ["-6"] if words[:1] == ["nmap"] and ":" in endpoint.address else []
    return join_command(*words).replace("$PASSWORD'", '\'"$PASSWORD"')


def _format_replay(steps: list[str], endpoint: Endpoint, transport: str) -> str:
    target = {
        "tcp": f"TCP:{endpoint},shut-none",
        "tls": f"OPENSSL:{endpoint},shut-none,verify=0,"
        + ("no-sni" if endpoint.host == endpoint.address else f"snihost={endpoint.host}"),
        "udp": f"UDP-DATAGRAM:{endpoint}",  # Some services answer from another port.
    }[transport]
    *steps, pause = steps
    feed = f"({'; '.join(steps)})" if steps[1:] else "".join(steps) or "true"
    client = join_command("socat", "-t", int(pause.split()[1]) + 2, "-", target)
    return f"{feed} | {client}{_PRINT}"


def prove_certificate(
    endpoint: Endpoint, session: TlsSession, starttls: str | None, *, key_type: str | None = None
) -> Proof:
    """Describe a server's certificate. `key_type`, `RSA` or `ECDSA`, selects one that is not its default."""
    fields: dict[str, Any] = describe_session(session, datetime.now(UTC))
    names = {
        "Subject": "subject_cn",
        "Issuer": "issuer_cn",
        "Not before": "not_before",
        "Not after": "not_after",
    }
    received = [
        f"ServerHello: {session.version}",
        *(f"{label}: {fields.get(name) or 'none'}" for label, name in names.items()),
        f"Alternative names: {', '.join(fields.get('san') or ['none'])}",
    ]
    options = ["-cipher", f"{f'a{key_type}' if key_type else 'DEFAULT'}:@SECLEVEL=0"]
    if key_type or session.version in ("TLSv1", "TLSv1.1"):
        options.append(_OPENSSL_VERSIONS.get(session.version or "", "-tls1_2"))
    if endpoint.host != endpoint.address:
        options += ("-verify_hostname", endpoint.host)
    client = _format_s_client(endpoint, starttls, options)
    # The first output has the chain and its faults, and the second the certificate's names.
    command = f"{client} 2>&1{_PRINT}\n{client} 2>/dev/null | openssl x509 -noout -text{_PRINT}"
    return Proof(_format_transcript([f"ClientHello for {endpoint.host}"], received), command)


def prove_handshake(
    endpoint: Endpoint, session: TlsSession, starttls: str | None, offer: str, ciphers: str | None
) -> Proof:
    """Describe a handshake that a server should have refused.

    `ciphers` is the offer in OpenSSL's notation, or None if current builds of OpenSSL lack it.
    """
    if ciphers and (version := _OPENSSL_VERSIONS.get(session.version or "")):
        options = [version, "-cipher", f"{ciphers}:@SECLEVEL=0", "-brief"]
        command = f"{_format_s_client(endpoint, starttls, options)} 2>&1"
    else:
        command = join_command(
            *("nmap", "-n", "-Pn", *["-6"] * (":" in endpoint.address), *["-sV"] * bool(starttls)),
            *("-p", endpoint.port, "--script", "+ssl-enum-ciphers"),
            *("--script-args", f"tls.servername={endpoint.host}", endpoint.address),
        )
    received = f"ServerHello: {', '.join(filter(None, (session.version, session.cipher)))}"
    return Proof(
        _format_transcript([f"ClientHello for {endpoint.host}: {offer}"], [received]), command + _PRINT
    )


def _format_s_client(endpoint: Endpoint, starttls: str | None, options: Sequence[str]) -> str:
    name = ("-noservername",) if endpoint.host == endpoint.address else ("-servername", endpoint.host)
    upgrade = ("-starttls", starttls) if starttls else ()
    return (
        f"{join_command('openssl', 's_client', '-connect', endpoint, *name, *upgrade, *options)} </dev/null"
    )


def prove_lookup(server: tuple[str, int] | None, response: dns.message.Message) -> Proof:
    """Describe the response of a DNS server, or of the system's resolver if `server` is None."""
    question = response.question[0]
    referral = [each for each in response.authority if each.rdtype == dns.rdatatype.NS]
    records = [
        f"{rrset.name} {rrset.rdtype.name} {text}"
        for rrset in response.answer or referral
        for text in sorted(each.to_text() for each in rrset)
        # Other texts than mail policies and DKIM keys are often tokens that prove ownership.
        if rrset.rdtype != dns.rdatatype.TXT or re.match(r'(?i)"[vhkpt]\s*=', text)
    ]
    status = dns.rcode.to_text(response.rcode())
    is_direct = not response.flags & dns.flags.RD
    return prove_query(
        server,
        question.name.to_text(),
        question.rdtype.name,
        records if records and status == "NOERROR" else [*records, f"{status}, no such record"],
        *(("+norecurse", "+tcp") if is_direct else ()),
    )


def prove_transfer(copy: ZoneTransfer) -> Proof:
    records = [f"{name}. {kind} ***" for name, kinds in copy.names.items() for kind in kinds]
    return prove_query(copy.server, f"{copy.zone}.", "AXFR", records)


def prove_query(
    server: tuple[str, int] | None, name: str, kind: str, records: Sequence[str], *flags: str
) -> Proof:
    sent = f"{name} {kind}{f' at {format_endpoint(*server)}' if server else ''}"
    more = [f"... and {len(records) - _MAX_RECORDS} more"] if records[_MAX_RECORDS:] else []
    place = (f"@{server[0]}", "-p", server[1]) if server else ()
    command = join_command("dig", *place, *flags, "-q", name, "-t", kind)
    return Proof(_format_transcript([sent], [*records[:_MAX_RECORDS], *more]), command)


def _format_transcript(sent: Iterable[str], received: Iterable[str]) -> str:
    return "\n".join(
        f"{sign} {escape_bytes(line.encode(errors='surrogateescape'))}"
        for sign, lines in ((">", sent), ("<", received))
        for line in lines
    )


def _split_at_passwords(data: bytes, check: Check | None) -> list[bytes]:
    passwords = sorted(check.list_passwords() if check else (), key=len, reverse=True)
    return re.split(b"|".join(map(re.escape, passwords)), data) if passwords else [data]


def _mask_passwords(data: bytes, check: Check | None) -> bytes:
    return b"***".join(_split_at_passwords(data, check))


def _format_printf(data: bytes, check: Check | None) -> str:
    """Return a command that prints `data`, with the variable PASSWORD in place of the check's passwords."""

    def escape(match: re.Match[bytes]) -> bytes:
        return (_PRINTF_ESCAPES.get(match[1]) or (rb"\%03o" if match[2] else rb"\%o") % match[1][0]) + match[
            2
        ]

    parts = [_PRINTF_SPECIAL.sub(escape, part).decode() for part in _split_at_passwords(data, check)]
    # After a plain `password=`, the placeholder itself would be masked.
    parts[:-1] = (re.sub(r'[:=](?= ?"?$)', lambda sign: rf"\{ord(sign[0]):o}", part) for part in parts[:-1])
    return f"printf '{'%s'.join(parts)}'" + ' "$PASSWORD"' * (len(parts) - 1)
