"""The results of `dnscheck` and `netcheck`, and the code that checks certificates."""

import warnings
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from cryptography import x509

from runlane.core.addresses import parse_address
from runlane.scanning.probes.job import Emit
from runlane.scanning.probes.tls import TlsSession, describe_session
from runlane.scanning.tools.checks import Check

EXPIRY_WARNING: Final = timedelta(days=14)

CheckResults = dict[str, str | None]
"""The evidence by check ID, or None if the check passed. Inconclusive checks have no entry."""


async def emit_findings(
    checks: Iterable[Check], results: CheckResults, location: Mapping[str, object], emit: Emit
) -> dict[str, object]:
    """Emit a finding for each of `checks` that has evidence in `results`.

    `location` has the `host`, and optionally the `port`, that was checked. Returns a summary of what was
    checked, in the form `{"host": ..., "port": ..., "checks": [check ids]}`.
    """
    finished = [check for check in checks if check.id in results]
    for check in finished:
        if evidence := results[check.id]:
            await emit(check.finding(evidence, **location))
    return {**location, "checks": sorted(check.id for check in finished)}


def find_subject(session: TlsSession, host: str) -> str:
    """Return `host` if the certificate is for it, and otherwise the certificate's first name."""
    fields: dict[str, Any] = describe_session(session, datetime.now(UTC))
    names = fields.get("san") or [fields.get("subject_cn") or ""]
    return host if _has_name(names, host) else str(names[0])[:255]


def _has_name(names: Iterable[str], host: str) -> bool:
    return not {host, f"*.{host.partition('.')[2]}"}.isdisjoint(name.lower().rstrip(".") for name in names)


def check_certificate(session: TlsSession, host: str, now: datetime) -> CheckResults:
    """Check a TLS certificate's validity period, issuer, names, key size and signature algorithm.

    Returns the evidence for each failed check, and None for each passed one. A check has no entry if a field
    that it needs is missing or unreadable.
    """
    fields: dict[str, Any] = describe_session(session, now)
    failed: dict[str, bool] = {}
    names = fields.get("san") or [fields.get("subject_cn") or ""]
    if "not_after" in fields:
        remaining = datetime.fromisoformat(fields["not_after"]) - now
        failed["tls-expired"] = remaining < timedelta(0)
        failed["tls-expiring"] = timedelta(0) <= remaining < EXPIRY_WARNING
    if "self_signed" in fields:
        failed["tls-self-signed"] = fields["self_signed"]
    if fields.get("san") or fields.keys() >= {"san", "subject_cn"}:
        # Certificates rarely list IP addresses.
        failed["tls-name-mismatch"] = parse_address(host) is None and not _has_name(names, host)
    evidence = (
        f"Valid until: {fields.get('not_after')}\nIssuer: {fields.get('issuer_cn') or 'no common name'}\n"
        f"Names: {', '.join(names)}"
    )
    results = {check: evidence if has_failed else None for check, has_failed in failed.items()}
    for check, find in (("tls-weak-key", _find_weak_key), ("tls-weak-signature", _find_weak_signature)):
        with warnings.catch_warnings(action="ignore"), suppress(Exception):
            results[check] = find(x509.load_der_x509_certificate(session.certificate_der or b""))
    return results


def _find_weak_key(certificate: x509.Certificate) -> str | None:
    key = certificate.public_key()
    bits = getattr(key, "key_size", None)  # Edwards curves have a fixed, sufficient size.
    is_short = bits is not None and bits < (224 if hasattr(key, "curve") else 2_048)
    return f"The public key has {bits} bits." if is_short else None


def _find_weak_signature(certificate: x509.Certificate) -> str | None:
    digest = getattr(certificate.signature_hash_algorithm, "name", None)
    return f"Signed with {digest}." if digest in ("md5", "sha1") else None
