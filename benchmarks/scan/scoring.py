"""The estate's known weaknesses, and the comparison of a scanner's results with them."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from benchmarks.scan.hosts import ZONE, Host


class Weakness(NamedTuple):
    host: str
    """The label below the zone. Empty for the zone itself."""
    port: int | None
    name: str
    pattern: str
    """Matches the text of a finding that reports this weakness, whichever scanner made it."""


WEAKNESSES: Final = (
    Weakness("www", 80, "Git repository", r"/\.git/"),
    Weakness("www", 80, "environment file", r"/\.env"),
    Weakness("www", 80, "directory listing", "listing"),
    Weakness("www", 80, "database dump", r"/backup\.sql"),
    Weakness("www", 80, "configuration backup", r"/config\.php\.bak"),
    Weakness("www", 80, "phpinfo page", "/phpinfo"),
    Weakness("www", 80, "Apache status page", "server-status"),
    Weakness("www", 443, "expired certificate", "expired|not valid after"),
    Weakness("www", 443, "TLS 1.0 and 1.1", r"(obsolete|deprecated).tls|tlsv?.?1\.[01]"),
    Weakness("www", 443, "1024-bit certificate key", r"weak.*key|\b1024\b"),
    Weakness("app", 8080, "Tomcat default login", "default.(login|account|password)"),
    Weakness("monitor", 9090, "open Prometheus", "prometheus"),
    Weakness("monitor", 9001, "open Supervisor", "supervisor"),
    Weakness("lab", 8888, "Jupyter without a token", "jupyter"),
    Weakness("db", 5432, "PostgreSQL trust", "postgres"),
    Weakness("db", 3306, "MariaDB root without a password", "mysql"),
    Weakness("db", 27017, "open MongoDB", "mongodb"),
    Weakness("db", 11211, "open memcached", "memcached"),
    Weakness("db", 2379, "open etcd", "etcd"),
    Weakness("db", 6379, "open Redis", "redis"),
    Weakness("files", 21, "anonymous FTP", "anon"),
    Weakness("files", 873, "open rsync module", "rsync"),
    Weakness("files", 445, "SMB guest access", "guest"),
    Weakness("mail", 25, "open mail relay", "relay"),
    Weakness("mail", 161, "SNMP community `public`", "snmp"),
    Weakness("mail", 22, "weak SSH algorithms", "weak|3des"),
    Weakness("dev", 5000, "Flask debugger", "werkzeug|flask"),
    Weakness("dev", 8000, "Django debug pages", "django"),
    Weakness("shop", 80, "cloud key in a script", r"/js/main\.js"),
    Weakness("registry", 5000, "open container registry", "registry"),
    Weakness("", None, "zone transfer", "transfer"),
    Weakness("old", None, "dangling CNAME", "dangling|takeover"),
)

SERVICE_COUNT: Final = 43
"""The TCP services of all hosts, including the twins."""


class Finding(NamedTuple):
    host: str
    port: int | None
    text: str
    is_serious: bool
    """Whether the scanner rates it above low."""


@dataclass(slots=True)
class ScanResults:
    services: dict[tuple[str, int], str | None] = field(default_factory=dict)
    """The protocol of each open TCP port, by host name and port."""
    findings: list[Finding] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    """The differences from the scanner's previous scan."""


def list_missed(results: ScanResults) -> list[str]:
    return [each.name for each in WEAKNESSES if not any(_reports(found, each) for found in results.findings)]


def list_false(results: ScanResults, hosts: Sequence[Host]) -> list[str]:
    twins = {host.name for host in hosts if not host.is_weak}
    serious = [each for each in results.findings if each.is_serious and each.host in twins]
    # The twins of Jupyter and Django really do have a login form without TLS.
    return [f"{each.host}: {each.text}" for each in serious if "cleartext-password-form" not in each.text]


def count_protocols(results: ScanResults, hosts: Sequence[Host]) -> int:
    """Count the services whose protocol was named correctly."""
    named = results.services
    return sum(
        named.get((host.name, port)) == name for host in hosts for port, name in host.protocols.items()
    )


def _reports(finding: Finding, weakness: Weakness) -> bool:
    return (
        finding.host == f"{weakness.host}.{ZONE}".lstrip(".")
        and weakness.port in (None, finding.port)
        and re.search(weakness.pattern, finding.text.replace(finding.host, ""), re.IGNORECASE) is not None
    )
