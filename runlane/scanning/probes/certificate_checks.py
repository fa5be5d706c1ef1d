"""The checks of the certificates that a TLS server sends. Revocation is not checked.

Source: RFC 5280, section 6, and RFC 9525.
"""

import ssl
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import certifi
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import (
    Criticality,
    ExtensionPolicy,
    PolicyBuilder,
    Store,
    VerificationError,
)

from runlane.core.addresses import parse_address
from runlane.scanning.probes.network_checks import CheckResults
from runlane.scanning.probes.tls import TlsSession, describe_session
from runlane.scanning.tools.certificate_expiry import EXPIRY_WARNING, is_expiring

_MAX_ISSUERS: Final = 10
_SERVER_USES: Final = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE}
_MISSING_ISSUER: Final = "The server does not send the intermediate certificate {}."
_PEM_END: Final = b"-----END CERTIFICATE-----"


class Roots:
    """The authorities that a scan trusts."""

    def __init__(self, certificates: list[x509.Certificate]) -> None:
        self.store = Store(certificates)
        self.by_subject = defaultdict[x509.Name, list[x509.Certificate]](list)
        for each in certificates:
            self.by_subject[each.subject].append(each)
        self._all = set(certificates)

    def __contains__(self, certificate: x509.Certificate) -> bool:
        return certificate in self._all


def find_subject(session: TlsSession, host: str) -> str:
    """Return `host` if the certificate is for it, and otherwise the certificate's first name."""
    fields: dict[str, Any] = describe_session(session, datetime.now(UTC))
    names = fields.get("san") or [fields.get("subject_cn") or ""]
    return host if has_name(names, host) else str(names[0])[:255]


def has_name(names: Iterable[str], host: str) -> bool:
    """Return whether `names` has the host, or a wildcard for its first label."""
    return not {host, f"*.{host.partition('.')[2]}"}.isdisjoint(name.lower().rstrip(".") for name in names)


def check_certificates(
    sessions: Sequence[TlsSession],
    host: str,
    now: datetime,
    authorities: Sequence[x509.Certificate] = (),
    known_issuers: Sequence[bytes] = (),
) -> CheckResults:
    """Check all certificates of a server. A check passes only if it passes for each of them.

    `known_issuers` are DER certificates from other handshakes. One that completes a chain proves that the
    chain lacks an intermediate, which otherwise looks like an unknown authority.
    """
    distinct = {each.certificate_der: each for each in reversed(sessions)}.values()
    verdicts = [
        check_certificate(each, host, now) | _check_chain(each, now, authorities, known_issuers)
        for each in distinct
    ]
    results: CheckResults = {}
    for check in set().union(*verdicts):
        if evidence := sorted({text for each in verdicts if (text := each.get(check))}):
            results[check] = "\n".join(evidence)
        elif all(check in each for each in verdicts):
            results[check] = None
    return results


def check_certificate(session: TlsSession, host: str, now: datetime) -> CheckResults:
    """Check the validity period and the names of the server's own certificate, and whether it is self-signed.

    Returns the evidence for each failed check, and None for each passed one. A check has no entry if a field
    that it needs is missing or unreadable.
    """
    fields: dict[str, Any] = describe_session(session, now)
    failed: dict[str, bool] = {}
    names = fields.get("san") or [fields.get("subject_cn") or ""]
    if "not_after" in fields:
        remaining = datetime.fromisoformat(fields["not_after"]) - now
        failed["tls-expired"] = remaining < timedelta(0)
        failed["tls-expiring"] = is_expiring(fields, now, EXPIRY_WARNING)
    if "self_signed" in fields:
        failed["tls-self-signed"] = fields["self_signed"]
    if fields.get("san") or fields.keys() >= {"san", "subject_cn"}:
        # Certificates rarely list IP addresses.
        failed["tls-name-mismatch"] = parse_address(host) is None and not has_name(names, host)
        failed["tls-common-name-only"] = not fields["san"] and has_name(names, host)
    evidence = (
        f"Valid until: {fields.get('not_after')}\nIssuer: {fields.get('issuer_cn') or 'no common name'}\n"
        f"Names: {', '.join(names)}"
    )
    return {check: evidence if has_failed else None for check, has_failed in failed.items()}


def is_renewal_urgent(sessions: Iterable[TlsSession], now: datetime) -> bool:
    """Return whether a certificate is in the second half of the period in which `tls-expiring` fails."""
    return any(is_expiring(describe_session(each, now), now, EXPIRY_WARNING, share=0.5) for each in sessions)


def _check_chain(
    session: TlsSession,
    now: datetime,
    authorities: Sequence[x509.Certificate],
    known_issuers: Sequence[bytes],
) -> CheckResults:
    """Check the path from the server's certificate to an authority, as far as the server has sent it."""
    results: CheckResults = {}
    # Scanned certificates are often non-conforming, and the library raises errors of many types on access.
    with warnings.catch_warnings(action="ignore"), suppress(Exception):
        leaf = x509.load_der_x509_certificate(session.certificate_der or b"")
        roots = load_roots(tuple(authorities))
        path, refusal = _build_path(leaf, list(_parse(session.issuers_der[:_MAX_ISSUERS])), roots, now)
        # Nobody relies on the signature of a root, and only its key's owner can replace it.
        sent = [leaf, *(each for each in path[1:] if each not in roots and each.issuer != each.subject)]
        for check, find in (("tls-weak-key", _find_weak_key), ("tls-weak-signature", _find_weak_signature)):
            with suppress(Exception):
                results[check] = _find_first(find, sent)
        if leaf in roots:
            results["tls-self-signed"] = None
        fault = next(_find_faults(path, roots, now), None)
        if refusal and not fault:
            fault = _find_missing_issuer(path, known_issuers, roots, now)
        results["tls-invalid-chain"] = fault
        is_self_signed = leaf.issuer == leaf.subject and _has_signed(leaf, leaf)
        results["tls-untrusted"] = None if fault or is_self_signed else refusal
    return results


def _build_path(
    leaf: x509.Certificate, sent: list[x509.Certificate], roots: Roots, now: datetime
) -> tuple[list[x509.Certificate], str | None]:
    """Return the certificates from `leaf` toward a root, and the reason if the path is not trusted."""
    # The library's default profile is that of public authorities, which clients do not ask of private ones.
    lenient = ExtensionPolicy.permit_all()
    for_issuers = lenient.require_present(x509.BasicConstraints, Criticality.AGNOSTIC, None)
    policy = PolicyBuilder().store(roots.store).time(now)
    verifier = policy.extension_policies(ca_policy=for_issuers, ee_policy=lenient).build_client_verifier()
    try:
        return verifier.verify(leaf, sent).chain, None
    except (VerificationError, x509.UnsupportedGeneralNameType, ValueError) as error:
        refusal = f"The chain does not verify: {str(error).partition(' (encountered')[0]}"
    # The library does not say how far it got.
    path = [leaf]
    while path[-1] not in roots and path[-1].issuer != path[-1].subject:
        named = (*roots.by_subject.get(path[-1].issuer, ()), *sent)
        issuers = [each for each in named if each.subject == path[-1].issuer and each not in path]
        if not issuers:
            break
        path.append(max(issuers, key=lambda each: (_has_signed(each, path[-1]), _is_current(each, now))))
    if path[-1] not in roots:
        issuer = path[-1].issuer.rfc4514_string()
        return path, f"The chain ends at {issuer}, which is an unknown root or a missing intermediate."
    return path, refusal if _is_current(leaf, now) else None


def _find_faults(path: list[x509.Certificate], roots: Roots, now: datetime) -> Iterator[str]:
    """Yield the defects that make clients refuse a path, whichever authorities they trust."""
    leaf = path[0]
    if now < leaf.not_valid_before_utc:
        yield f"The certificate is not valid before {leaf.not_valid_before_utc.isoformat()}."
    if (uses := _get_extension(leaf, x509.ExtendedKeyUsage)) and _SERVER_USES.isdisjoint(uses):
        yield "The certificate's extended key usage does not allow servers."
    for subject, issuer in pairwise(path):
        name, limits = issuer.subject.rfc4514_string(), _get_extension(issuer, x509.BasicConstraints)
        # The client may have a renewed copy of a root that the scan does not know.
        if not _is_current(issuer, now) and (issuer in roots or issuer.issuer != issuer.subject):
            start, end = issuer.not_valid_before_utc.date(), issuer.not_valid_after_utc.date()
            yield f"The issuer {name} is valid only from {start} to {end}."
        if not (limits.ca if limits else issuer.issuer == issuer.subject):
            yield f"The issuer {name} is not a certificate authority."
        if issuer not in roots and not _has_signed(issuer, subject):
            yield f"The certificate sent for {name} did not sign {subject.subject.rfc4514_string()}."
    # Only public authorities log their certificates, and they never issue them from a root.
    if len(path) == 1 and _get_extension(leaf, x509.PrecertificateSignedCertificateTimestamps):
        yield _MISSING_ISSUER.format(leaf.issuer.rfc4514_string())


def _find_missing_issuer(
    path: list[x509.Certificate], known: Sequence[bytes], roots: Roots, now: datetime
) -> str | None:
    if not known:
        return None
    whole, _ = _build_path(path[0], [*path[1:], *_parse(known[-_MAX_ISSUERS:])], roots, now)
    missing = [each for each in whole[:-1] if each not in path]
    if missing and whole[-1] in roots and all(map(_has_signed, whole[1:], whole[:-1], strict=True)):
        return _MISSING_ISSUER.format(missing[0].subject.rfc4514_string())
    return None


def _is_current(certificate: x509.Certificate, now: datetime) -> bool:
    return certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc


def _has_signed(issuer: x509.Certificate, subject: x509.Certificate) -> bool:
    try:
        with suppress(TypeError, ValueError):  # The algorithm is unsupported, so rely on the matching names.
            subject.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    return True


def _get_extension[E: x509.ExtensionType](certificate: x509.Certificate, kind: type[E]) -> E | None:
    return next((each.value for each in certificate.extensions if isinstance(each.value, kind)), None)


def _find_first(find: Callable[[x509.Certificate], str | None], path: list[x509.Certificate]) -> str | None:
    for each in path:
        if evidence := find(each):
            return evidence if each is path[0] else f"Issuer {each.subject.rfc4514_string()}: {evidence}"
    return None


def _find_weak_key(certificate: x509.Certificate) -> str | None:
    key = certificate.public_key()
    bits = getattr(key, "key_size", None)  # Edwards curves have a fixed, sufficient size.
    is_short = bits is not None and bits < (224 if hasattr(key, "curve") else 2_048)
    return f"The public key has {bits} bits." if is_short else None


def _find_weak_signature(certificate: x509.Certificate) -> str | None:
    digest = getattr(certificate.signature_hash_algorithm, "name", None)
    return f"Signed with {digest}." if digest in ("md5", "sha1") else None


def _parse(
    encoded: Iterable[bytes], load: Callable[[bytes], x509.Certificate] = x509.load_der_x509_certificate
) -> Iterator[x509.Certificate]:
    for each in encoded:
        with suppress(ValueError, x509.InvalidVersion):
            yield load(each)


@lru_cache(maxsize=4)
def load_roots(authorities: tuple[x509.Certificate, ...]) -> Roots:
    """Return a scan's own authorities, Mozilla's and those of the worker's operating system."""
    files = filter(None, (certifi.where(), ssl.get_default_verify_paths().cafile))
    blocks = (block + _PEM_END for file in files for block in Path(file).read_bytes().split(_PEM_END))
    with warnings.catch_warnings(action="ignore"):
        return Roots(list(dict.fromkeys((*authorities, *_parse(blocks, x509.load_pem_x509_certificate)))))
