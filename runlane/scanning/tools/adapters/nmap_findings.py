"""Conversion of the output of nmap's scripts to findings, for live scans and imported files.

Source: the scripts of nmap 7.93, and `nselib/vulns.lua` for the reports of vulnerability scripts.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote
from xml.etree.ElementTree import Element

from runlane.core.hosts import format_endpoint
from runlane.scanning.tools.adapters.adapter import RawRecord
from runlane.scanning.tools.adapters.equivalents import translate_finding
from runlane.scanning.tools.adapters.nmap_xml import texts
from runlane.scanning.tools.records import MAX_EVIDENCE_LENGTH, SEVERITIES, SkippedRecord

_CVE: Final = re.compile(r"CVE-[0-9]{4}-[0-9]+")
_SCORE: Final = re.compile(r"[0-9]{1,2}(\.[0-9]+)?")
_CVSS_RATINGS: Final = ((9.0, "critical"), (7.0, "high"), (4.0, "medium"), (0.1, "low"), (0.0, "info"))
_UNRELIABLE_SCRIPTS: Final = frozenset(
    {"http-vuln-cve2011-3192", "http-phpmyadmin-dir-traversal", "http-vuln-cve2010-0738"}
)
"""Scripts that also report unrelated servers, for example any that answers range requests or every path."""
_MAX_OUTPUT_CHARS: Final = 65_536
_SECRET_SCRIPTS: Final = re.compile("brute|creds|dump-hashes|default-accounts|config-backup|passwd")
"""Scripts whose output contains passwords or their hashes."""


@dataclass(frozen=True, slots=True)
class _Rule:
    pattern: str
    """The output that shows the weakness. Only the match is kept as evidence.

    The optional groups `path` and `product` tell apart several findings of one script.
    """
    name: str = "Guessable credentials"
    """The equivalent built-in check, if there is one, replaces this and the following fields."""
    severity: str = "critical"
    remediation: str = "Set a strong, unique password."


_GUESSED: Final = _Rule("Valid credentials")
_RULES: Final = {
    "http-default-accounts": _Rule(r"\[(?P<product>.{1,100})\] at (?P<path>/\S*)", "Default credentials"),
    "ms-sql-empty-password": _Rule("<empty> => Login Success", "Database account without a password"),
    "sslv2": _Rule("SSLv2 supported", "SSL 2 is enabled", "high", "Require TLS 1.2."),
    "couchdb-databases": _Rule("= _(users|replicator)"),
    "docker-version": _Rule(r"ApiVersion: \S+"),
    "epmd-info": _Rule(r"epmd_port: \d+"),
    "mqtt-subscribe": _Rule("Topics and their most recent payloads"),
    "ntp-monlist": _Rule(r"(Clients|Servers|Peers) \(\d+\)"),
    "dns-recursion": _Rule("Recursion appears to be enabled"),
    "dns-zone-transfer": _Rule(r"\sSOA\s.*"),
    "ftp-anon": _Rule("Anonymous FTP login allowed.*"),
    "http-config-backup": _Rule(r"(?P<path>/\S{1,500}) HTTP/1\.[01] 200"),
    "http-git": _Rule(r"(?P<path>/\S{1,500})\s+(Potential )?Git repository found"),
    "http-open-proxy": _Rule("Potentially OPEN proxy"),
    "memcached-info": _Rule(r"Authentication:? +no"),
    "mongodb-databases": _Rule(r"totalSize = \d+"),
    "mysql-empty-password": _Rule("(root|anonymous) account has empty password"),
    "nfs-showmount": _Rule(r"/\S{0,500} +\*(?!\S)"),
    "redis-info": _Rule(r"Version:? +\d\S*"),
    "smb-enum-shares": _Rule(r"(?s)Type: STYPE_DISKTREE(?:(?!Type:).){0,500}Anonymous access: READ"),
    "smb-protocols": _Rule(r"NT LM 0\.12 \(SMBv1\)"),
    "smb-security-mode": _Rule("message_signing: (disabled|supported)"),
    "smb2-security-mode": _Rule("Message signing (enabled but|is disabled and) not required"),
    "smtp-open-relay": _Rule("Server is an open relay.*"),
    "socks-open-proxy": _Rule("status: open"),
    "ssh2-enum-algos": _Rule("diffie-hellman-group1-sha1|3des-cbc|arcfour|hmac-md5|ssh-dss"),
    "sshv1": _Rule("Server supports SSHv1"),
    "ssl-enum-ciphers": _Rule(r"(SSLv3|TLSv1\.[01]):\s+ciphers"),
    "vnc-info": _Rule("Server does not require authentication"),
    "x11-access": _Rule("X server access is granted"),
}


@dataclass(frozen=True, slots=True)
class ScriptTarget:
    """The service that a script examined. A script for the whole host has no port."""

    host: str
    port: object = None
    protocol: object = "tcp"
    is_tls: bool = False

    def locate(self, path: str | None = None) -> RawRecord:
        if path and isinstance(self.port, int):
            scheme = "https" if self.is_tls else "http"
            return {"url": f"{scheme}://{format_endpoint(self.host, self.port)}{path}"}
        return {"host": self.host, "port": self.port, "protocol": self.protocol}


def read_findings(script: Element, target: ScriptTarget) -> Iterator[RawRecord]:
    """Yield the weaknesses that a `<script>` reports."""
    check, output = _read_script(script)
    if rule := _RULES.get(check) or (_GUESSED if check.endswith("-brute") else None):
        for match in {match[0]: match for match in re.finditer(rule.pattern, output)}.values():
            groups = match.groupdict()
            product = "-".join(re.findall("[a-z0-9]+", groups.get("product", "").lower()))
            record = {
                "check": f"{check}:{product}" if product else check,
                "name": rule.name,
                "severity": rule.severity,
                "remediation": rule.remediation,
                "evidence": f"{check}: {' '.join(match[0].split())}",
                **target.locate(groups.get("path")),
            }
            yield translate_finding("nmap", record)
    for table in script.iterfind("table"):
        if check == "vulners":
            for vulnerability in _read_vulners(table):
                yield {**vulnerability, **target.locate()}
        elif _value(table, "state").startswith(("VULNERABLE", "LIKELY VULNERABLE")):
            yield {**_read_report(check, table, output), **target.locate()}


def read_other_output(script: Element, target: ScriptTarget) -> RawRecord:
    """Convert a `<script>` without findings to one of severity `info`, or raise `SkippedRecord`."""
    check, output = _read_script(script)
    if not output or output.startswith("ERROR"):
        raise SkippedRecord(f"The script {check:.60} failed or printed nothing.")
    evidence = (
        "The output may contain credentials and was not kept." if _SECRET_SCRIPTS.search(check) else output
    )
    return {
        "check": f"nmap:{check}",
        "name": f"Output of nmap's script {check}",
        "severity": "info",
        "evidence": evidence[:MAX_EVIDENCE_LENGTH],
        **target.locate(),
    }


def _read_script(script: Element) -> tuple[str, str]:
    return script.get("id", "").lower(), script.get("output", "").strip()[:_MAX_OUTPUT_CHARS]


def _read_vulners(table: Element) -> Iterator[RawRecord]:
    """Yield one record for each CVE of a product. The other entries are exploits and advisories."""
    software = table.get("key", "")
    rows = {_value(row, "id"): row for row in table.iterfind("table")}
    references: dict[str, list[str]] = {name: [] for name in rows if _CVE.fullmatch(name)}
    unrelated = []
    for name, row in rows.items():
        if name in references:
            continue
        if cves := references.keys() & _CVE.findall(name.upper()):
            for cve in cves:
                references[cve].append(
                    f"https://vulners.com/{quote(_value(row, 'type'))}/{quote(name, ':/')}"
                )
        else:
            unrelated.append(name)
    evidence = f"The version of {software} is listed as affected. The flaw itself was not tested."
    if unrelated:
        evidence += (
            f" Exploits and advisories for this version that name none of its CVEs: {', '.join(unrelated)}."
        )
    for cve, urls in references.items():
        yield {
            "check": "vulners",
            "name": cve,
            "discriminator": cve,
            **_rate(_value(rows[cve], "cvss"), "info"),
            "verdict": "possible",
            "evidence": evidence[:MAX_EVIDENCE_LENGTH],
            "references": urls,
            "cve": [cve],
            "cpe": [software] if software.startswith("cpe:") else [],
        }


def _read_report(check: str, table: Element, output: str) -> RawRecord:
    risk = re.search(r"risk factor: (\w+)", output.lower())
    severity = risk[1] if risk and risk[1] in SEVERITIES else "medium"
    name = _value(table, "title")[:400] or check
    rating = _rate(table.findtext("table[@key='scores']/elem", ""), severity)
    if check in _UNRELIABLE_SCRIPTS or _value(table, "state").startswith("LIKELY"):
        name, rating = f"Unconfirmed: {name}", {**rating, "severity": "low"}
    return {
        "check": check,
        "name": name,
        "discriminator": _value(table, "title"),
        **rating,
        "description": "\n".join(texts(table, "table[@key='description']/elem")),
        "evidence": output,
        "references": texts(table, "table[@key='refs']/elem"),
        "cve": _CVE.findall(" ".join(texts(table, "table[@key='ids']/elem"))),
    }


def _rate(cvss: str, default_severity: str) -> RawRecord:
    match = _SCORE.match(cvss)
    if match is None:
        return {"severity": default_severity}
    score = float(match[0])
    return {"severity": next(name for low, name in _CVSS_RATINGS if score >= low), "cvss_score": score}


def _value(table: Element, key: str) -> str:
    return table.findtext(f"elem[@key='{key}']", "").strip()
