"""The vulnerability checks of `webcheck`. Each `find_*` function returns evidence, or None for no finding."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from types import MappingProxyType
from typing import Final
from urllib.parse import unquote

from runlane.probes.html import read_page
from runlane.probes.tls import TlsSession, describe_session
from runlane.probes.web import WebResponse
from runlane.tools.records import RecordSeverity
from runlane.tools.urls import Url

MAX_EVIDENCE_LENGTH: Final = 500


@dataclass(frozen=True, slots=True)
class Check:
    """The metadata shared by all findings of one check."""

    id: str
    name: str
    severity: RecordSeverity
    description: str
    remediation: str
    references: tuple[str, ...]
    cwe: tuple[str, ...]

    def finding(self, url: Url, evidence: str) -> dict[str, object]:
        """Build the record for a finding at `url`."""
        return {
            "check": self.id,
            "name": self.name,
            "severity": self.severity.value,
            "url": str(url),
            "host": url.host,
            "port": url.port,
            "description": self.description,
            "evidence": evidence[:MAX_EVIDENCE_LENGTH],
            "remediation": self.remediation,
            "references": list(self.references),
            "cwe": list(self.cwe),
        }


_ALL: Final = (
    Check(
        "exposed-git",
        "Exposed .git directory",
        RecordSeverity.HIGH,
        "The web server exposes a Git repository, which discloses source code and its history.",
        "Do not deploy the .git directory, or deny access to it in the web server.",
        ("https://git-scm.com/docs/gitrepository-layout",),
        ("CWE-527",),
    ),
    Check(
        "exposed-env",
        "Exposed .env file",
        RecordSeverity.CRITICAL,
        "The web server exposes an environment file, which typically contains passwords and API keys.",
        "Remove the file from the document root and rotate every secret in it.",
        ("https://12factor.net/config",),
        ("CWE-538",),
    ),
    Check(
        "directory-listing",
        "Directory listing",
        RecordSeverity.MEDIUM,
        "The web server lists the files of a directory that has no index page.",
        "Disable automatic directory indexes in the web server.",
        ("https://httpd.apache.org/docs/current/mod/mod_autoindex.html",),
        ("CWE-548",),
    ),
    Check(
        "missing-security-headers",
        "Missing security headers",
        RecordSeverity.LOW,
        "The page lacks HTTP headers that protect users from attacks such as clickjacking and XSS.",
        "Send the missing headers with every HTML page.",
        ("https://owasp.org/www-project-secure-headers/",),
        ("CWE-693",),
    ),
    Check(
        "default-login",
        "Default credentials",
        RecordSeverity.CRITICAL,
        "The service accepts a well-known default username and password.",
        "Change the password and restrict network access to the service.",
        ("https://owasp.org/www-project-web-security-testing-guide/",),
        ("CWE-1392",),
    ),
    Check(
        "tls-expired",
        "Expired TLS certificate",
        RecordSeverity.MEDIUM,
        "The service's certificate has expired, so clients that verify it refuse to connect.",
        "Renew the certificate and automate future renewals.",
        ("https://www.rfc-editor.org/rfc/rfc5280#section-4.1.2.5",),
        ("CWE-298",),
    ),
    Check(
        "tls-self-signed",
        "Self-signed TLS certificate",
        RecordSeverity.LOW,
        "The certificate is self-signed, so clients cannot distinguish the service from an impostor.",
        "Install a certificate issued by a certificate authority that the clients trust.",
        ("https://www.rfc-editor.org/rfc/rfc5280#section-3.2",),
        ("CWE-295",),
    ),
)

CHECKS: Final[Mapping[str, Check]] = MappingProxyType({check.id: check for check in _ALL})

_GIT_HEAD: Final = re.compile(r"\s*ref: refs/[\w./-]{1,200}\s*", re.ASCII)
_ENV_LINE: Final = re.compile(r"(?:export\s+)?([A-Za-z_][A-Za-z0-9_]{0,100})\s*=(.*)", re.ASCII)
_MAX_ENV_LINES: Final = 500
_LISTING_TITLE: Final = re.compile(r"(?:Index of|Directory listing for)\s+(/.*)", re.IGNORECASE)
_HEADERS: Final = ("content-security-policy", "x-content-type-options", "x-frame-options", "referrer-policy")
_TLS_HEADER: Final = "strict-transport-security"


DEFAULT_LOGINS: Final = (("admin", "admin"), ("admin", "password"))
"""Well-known default credentials. Each pair is tried at most once, to avoid locking accounts."""


def requires_basic_auth(response: WebResponse) -> bool:
    challenge = response.headers.get("www-authenticate", "").lower()
    return response.status == 401 and challenge.startswith("basic")


def find_default_login(response: WebResponse, name: str) -> str | None:
    """Check whether a request with default credentials was accepted."""
    if response.status >= 400:
        return None
    return f"User {name} logged in with a default password (HTTP {response.status})."


def find_exposed_git(response: WebResponse) -> str | None:
    """Check whether the response is a Git HEAD file."""
    if (
        response.status != 200
        or response.is_html
        or response.is_truncated
        or not _GIT_HEAD.fullmatch(response.text)
    ):
        return None
    return response.text.strip()


def find_exposed_env(response: WebResponse) -> str | None:
    """Check whether every line is a variable assignment. The evidence masks the values."""
    if response.status != 200 or response.is_html or response.is_truncated:
        return None
    lines = [line.strip() for line in response.text.splitlines()]
    lines = [line for line in lines if line and not line.startswith("#")]
    if not lines or len(lines) > _MAX_ENV_LINES:
        return None
    matches = [_ENV_LINE.fullmatch(line) for line in lines]
    names = [match[1] for match in matches if match]
    if len(names) < len(lines):
        return None
    return "\n".join(f"{name}=***" for name in names)


def find_listing(response: WebResponse) -> str | None:
    """Check whether the response is a listing of the requested directory.

    The title is not enough, because articles can also be titled "Index of". A listing names its own path and
    links only to its entries, its parent and sorted views of itself.
    """
    if response.status != 200 or not response.is_html or not response.url.path.endswith("/"):
        return None
    page = read_page(response.text)
    match = _LISTING_TITLE.fullmatch(page.title or "")
    if match is None or unquote(match[1]).rstrip("/") != unquote(response.url.path).rstrip("/"):
        return None
    references = [tag.attributes["href"] for tag in page.tags if tag.name == "a" and "href" in tag.attributes]
    if not references or not all(_is_entry(response.url, reference) for reference in references):
        return None
    return f"{page.title}: {', '.join(references)}"


def find_missing_headers(response: WebResponse) -> str | None:
    """Check an HTML response with status 200 for missing security headers."""
    if response.status != 200 or not response.is_html:
        return None
    missing = [name for name in _HEADERS if not response.headers.get(name)]
    if "frame-ancestors" in response.headers.get("content-security-policy", "").lower():
        missing = [name for name in missing if name != "x-frame-options"]  # superseded by frame-ancestors
    if response.url.scheme == "https" and not response.headers.get(_TLS_HEADER):
        missing.append(_TLS_HEADER)
    return f"missing: {', '.join(missing)}" if missing else None


def find_expired_certificate(session: TlsSession, now: datetime) -> str | None:
    certificate = describe_session(session, now)
    return f"not valid after {certificate['not_after']}" if certificate.get("expired") else None


def find_self_signed_certificate(session: TlsSession, now: datetime) -> str | None:
    certificate = describe_session(session, now)
    if not certificate.get("self_signed"):
        return None
    return f"subject and issuer: {certificate.get('subject_cn')}, SHA-256 {certificate.get('sha256')}"


def _is_entry(directory: Url, reference: str) -> bool:
    url = directory.join(reference)
    if url is None or url.origin != directory.origin:
        return False
    parent = directory.path.rstrip("/").rpartition("/")[0] + "/"
    entry = url.path.removeprefix(directory.path).rstrip("/")
    is_inside = url.path.startswith(directory.path) and "/" not in entry
    return is_inside or url.path == parent
