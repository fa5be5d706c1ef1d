"""The results of `dnscheck` and `netcheck`, and the code that checks certificates."""

import warnings
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from runlane.probes.job import Emit
from runlane.probes.tls import MAX_NAMES, TlsSession, describe_session
from runlane.tools.addresses import parse_address
from runlane.tools.checks import Check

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


def check_certificate(session: TlsSession, host: str, now: datetime) -> CheckResults:
    """Check a TLS certificate's validity period, issuer, names, key size and signature algorithm.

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
        "tls-expired": remaining < timedelta(0),
        "tls-expiring": timedelta(0) <= remaining < EXPIRY_WARNING,
        "tls-self-signed": fields["self_signed"],
        "tls-name-mismatch": is_comparable
        and accepted.isdisjoint(name.lower().rstrip(".") for name in names),
    }
    evidence = (
        f"Valid until: {fields['not_after']}\nIssuer: {fields['issuer_cn'] or 'no common name'}\n"
        f"Names: {', '.join(names)}"
    )
    results = {check: evidence if has_failed else None for check, has_failed in failed.items()}
    with warnings.catch_warnings(action="ignore"), suppress(ValueError, UnsupportedAlgorithm):
        certificate = x509.load_der_x509_certificate(session.certificate_der or b"")
        key = certificate.public_key()
        bits = getattr(key, "key_size", None)  # Edwards curves have a fixed, sufficient size.
        is_short = bits is not None and bits < (224 if hasattr(key, "curve") else 2_048)
        results["tls-weak-key"] = f"The public key has {bits} bits." if is_short else None
        digest = getattr(certificate.signature_hash_algorithm, "name", None)
        results["tls-weak-signature"] = f"Signed with {digest}." if digest in ("md5", "sha1") else None
    return results
