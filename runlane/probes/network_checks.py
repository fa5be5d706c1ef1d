"""The security checks of the `dnscheck` and `netcheck` scanners, and the code that checks certificates."""

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final

from runlane.probes.checks import Check
from runlane.probes.job import Emit
from runlane.probes.tls import MAX_NAMES, TlsSession, describe_session
from runlane.tools.addresses import parse_address
from runlane.tools.records import RecordSeverity

EXPIRY_WARNING: Final = timedelta(days=14)

DANGLING_CNAME: Final = Check(
    "dangling-cname",
    "Dangling CNAME record",
    RecordSeverity.HIGH,
    "The name is an alias of a name that does not exist. Anyone who can register that name takes it over.",
    "Delete the CNAME record, or point it to a resource that you control.",
    ("https://developer.mozilla.org/en-US/docs/Web/Security/Subdomain_takeovers",),
    ("CWE-672",),
)
OPEN_ZONE_TRANSFER: Final = Check(
    "open-zone-transfer",
    "Open DNS zone transfer",
    RecordSeverity.MEDIUM,
    "A name server sends the whole zone without authentication, which discloses every host name in it.",
    "Restrict zone transfers to the secondary name servers, preferably with a TSIG key.",
    ("https://www.rfc-editor.org/rfc/rfc5936#section-5",),
    ("CWE-200",),
)
TLS_EXPIRED: Final = Check(
    "tls-expired",
    "Expired TLS certificate",
    RecordSeverity.MEDIUM,
    "The service's certificate has expired, so clients that verify it refuse to connect.",
    "Renew the certificate and automate future renewals.",
    ("https://www.rfc-editor.org/rfc/rfc5280#section-4.1.2.5",),
    ("CWE-298",),
)
TLS_EXPIRING: Final = Check(
    "tls-expiring",
    "TLS certificate expires soon",
    RecordSeverity.LOW,
    f"The service's certificate expires within {EXPIRY_WARNING.days} days.",
    TLS_EXPIRED.remediation,
    TLS_EXPIRED.references,
    (),
)
TLS_SELF_SIGNED: Final = Check(
    "tls-self-signed",
    "Self-signed TLS certificate",
    RecordSeverity.LOW,
    "The certificate is self-signed, so clients cannot distinguish the service from an impostor.",
    "Install a certificate issued by a certificate authority that the clients trust.",
    ("https://www.rfc-editor.org/rfc/rfc5280#section-3.2",),
    ("CWE-295",),
)
TLS_NAME_MISMATCH: Final = Check(
    "tls-name-mismatch",
    "TLS certificate for another name",
    RecordSeverity.MEDIUM,
    "The certificate does not cover the host name, so clients that verify it refuse to connect.",
    "Install a certificate that lists the host name, or delete the DNS record if it is unused.",
    ("https://www.rfc-editor.org/rfc/rfc9525#section-6.3",),
    ("CWE-297",),
)
TLS_OBSOLETE_VERSION: Final = Check(
    "tls-obsolete-version",
    "Obsolete TLS version",
    RecordSeverity.MEDIUM,
    "The service accepts a protocol version older than TLS 1.2, which depends on broken cryptography.",
    "Enable only TLS 1.2 and TLS 1.3.",
    ("https://www.rfc-editor.org/rfc/rfc8996",),
    ("CWE-327",),
)
REDIS_NO_AUTH: Final = Check(
    "redis-no-auth",
    "Redis or Valkey without a password",
    RecordSeverity.HIGH,
    "The server accepts commands without authentication, which by default allows full access to its data.",
    "Require a password with `requirepass` or an ACL, and restrict network access to the port.",
    ("https://valkey.io/topics/security/",),
    ("CWE-306",),
)

TLS_CHECKS: Final = (TLS_EXPIRED, TLS_EXPIRING, TLS_SELF_SIGNED, TLS_NAME_MISMATCH, TLS_OBSOLETE_VERSION)

CheckResults = dict[Check, str | None]
"""The evidence of each check, or None if it passed. Inconclusive checks have no entry."""


async def emit_findings(
    results: CheckResults, location: Mapping[str, object], emit: Emit
) -> dict[str, object]:
    """Emit a finding for each security check in `results` that found a problem.

    `location` has the `host`, and optionally the `port`, that was checked. Returns a summary of what was
    checked, in the form `{"host": ..., "port": ..., "checks": [check ids]}`.
    """
    for check, evidence in results.items():
        if evidence is not None:
            await emit({**check.describe(evidence), **location})
    return {**location, "checks": sorted(check.id for check in results)}


def check_certificate(session: TlsSession, host: str, now: datetime) -> CheckResults:
    """Check whether a TLS certificate has expired, expires soon, is self-signed or does not match `host`.

    Returns the evidence for each failed check, and None for each passed one. The result is empty if the
    certificate is missing or unreadable.
    """
    fields: dict[str, Any] = describe_session(session, now)
    if not fields.get("not_after"):
        return {}
    remaining = datetime.fromisoformat(fields["not_after"]) - now
    names = fields["san"] or [fields["subject_cn"] or ""]
    # Certificates rarely list IP addresses, and a truncated list of names proves nothing.
    is_comparable = parse_address(host) is None and len(names) < MAX_NAMES
    accepted = {host, f"*.{host.partition('.')[2]}"}
    failed = {
        TLS_EXPIRED: remaining < timedelta(0),
        TLS_EXPIRING: timedelta(0) <= remaining < EXPIRY_WARNING,
        TLS_SELF_SIGNED: fields["self_signed"],
        TLS_NAME_MISMATCH: is_comparable and accepted.isdisjoint(name.lower().rstrip(".") for name in names),
    }
    evidence = (
        f"Valid until: {fields['not_after']}\nIssuer: {fields['issuer_cn'] or 'no common name'}\n"
        f"Names: {', '.join(names)}"
    )
    return {check: evidence if has_failed else None for check, has_failed in failed.items()}
