"""Inspection of TLS sessions and certificates. A connection never depends on a valid certificate."""

import hashlib
import ssl
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from ipaddress import ip_address
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import NameOID, PublicKeyAlgorithmOID

from runlane.scanning.probes.job import Omissions
from runlane.scanning.tools.records import MAX_CERTIFICATE_NAMES

_EXTENSIONS_TAG, _DNS_NAME_TAG, _IP_ADDRESS_TAG = 0xA3, 0x82, 0x87
_ALTERNATIVE_NAMES_OID: Final = b"\x55\x1d\x11"
_KEY_TYPES: Final = {
    PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5: "RSA",
    PublicKeyAlgorithmOID.EC_PUBLIC_KEY: "ECDSA",
}


@dataclass(frozen=True, slots=True)
class TlsSession:
    """The parameters and raw certificate of a completed handshake."""

    version: str | None
    cipher: str | None
    certificate_der: bytes | None
    issuers_der: tuple[bytes, ...] = ()
    """The other certificates that the server sent, if they were read."""


@cache
def permissive_context(alpn: str | None = None) -> ssl.SSLContext:
    """Return a shared client context, which verifies nothing and supports legacy protocols and ciphers.

    `alpn` is the application protocol to offer, such as `h2`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if alpn:
        context.set_alpn_protocols([alpn])
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    context.options |= ssl.OP_LEGACY_SERVER_CONNECT
    return context


def read_session(connection: ssl.SSLObject) -> TlsSession:
    cipher = connection.cipher()
    return TlsSession(connection.version(), cipher[0] if cipher else None, connection.getpeercert(True))


def read_issuers(connection: ssl.SSLObject) -> tuple[bytes, ...]:
    """Return the certificates that the server sent after its own."""
    return tuple(connection.get_unverified_chain()[1:])


def find_key_type(session: TlsSession) -> str | None:
    """Return `RSA` or `ECDSA` for the certificate's key, or None if it is neither or is unreadable."""
    with warnings.catch_warnings(action="ignore"), suppress(ValueError, x509.InvalidVersion):
        certificate = x509.load_der_x509_certificate(session.certificate_der or b"")
        return _KEY_TYPES.get(certificate.public_key_algorithm_oid)
    return None


def describe_session(session: TlsSession, now: datetime) -> dict[str, object]:
    """Describe a TLS session's version, cipher and certificate as a JSON object for a scan result.

    Never raises. Certificate fields that cannot be decoded are missing, and `unreadable` lists their names.
    """
    fields: dict[str, object] = {"version": session.version, "cipher": session.cipher}
    if (der := session.certificate_der) is None:
        return fields
    fields["sha256"] = hashlib.sha256(der).hexdigest()

    def load() -> x509.Certificate:
        return x509.load_der_x509_certificate(der)

    readers: dict[str, Callable[[], object]] = {
        "subject_cn": lambda: _common_name(load().subject),
        "issuer_cn": lambda: _common_name(load().issuer),
        "san": lambda: _alternative_names(der),
        "not_before": lambda: datetime.isoformat(load().not_valid_before_utc),
        "not_after": lambda: datetime.isoformat(load().not_valid_after_utc),
        "serial": lambda: f"{load().serial_number:x}",
        "self_signed": lambda: _is_self_signed(load()),
        "expired": lambda: load().not_valid_after_utc < now,
    }
    unreadable = []
    with warnings.catch_warnings(action="ignore"):  # Scanned certificates are often non-conforming.
        for name, read in readers.items():
            try:
                fields[name] = read()
            except Exception:  # noqa: BLE001  # The library raises errors of many types on access.
                unreadable.append(name)
    return fields | {"unreadable": unreadable} if unreadable else fields


def note_certificate_omissions(fields: Any, subject: object, omissions: Omissions) -> None:
    """Record the parts of a certificate that are lost. `fields` is from `describe_session`, or None."""
    if fields and (unreadable := fields.get("unreadable")):
        omissions.add(f"The certificate's {', '.join(unreadable)} could not be read. Reissue it.", subject)
    if fields and len(fields.get("san", ())) > MAX_CERTIFICATE_NAMES:
        note = f"Only the certificate's first {MAX_CERTIFICATE_NAMES} names are stored."
        omissions.add(f"{note} Add the others as targets.", subject)


def _common_name(name: x509.Name) -> str | None:
    attributes = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(attributes[0].value) if attributes else None


def _alternative_names(der: bytes) -> list[str]:
    """Return a certificate's DNS names and IP addresses. Source: RFC 5280, sections 4.1 and 4.2.1.6.

    `Certificate.extensions` would fail for all extensions if one of them, or one name, is unusual.
    """
    extensions = dict(_read_elements(_first_content(_first_content(der)))).get(_EXTENSIONS_TAG)
    for _, extension in _read_elements(_first_content(extensions)) if extensions else ():
        (_, oid), *_, (_, value) = _read_elements(extension)
        if oid == _ALTERNATIVE_NAMES_OID:
            return [
                name.decode(errors="replace") if tag == _DNS_NAME_TAG else str(ip_address(name))
                for tag, name in _read_elements(_first_content(value))
                if tag == _DNS_NAME_TAG or (tag == _IP_ADDRESS_TAG and len(name) in (4, 16))
            ]
    return []


def _first_content(der: bytes) -> bytes:
    return next(_read_elements(der))[1]


def _read_elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each DER element in a sequence."""
    end = 0
    while end < len(der):
        tag, size, start = der[end], der[end + 1], end + 2
        if size > 0x7F:
            start += size - 0x80
            size = int.from_bytes(der[end + 2 : start])
        if (end := start + size) > len(der):
            raise ValueError("A DER element is longer than its container.")
        yield tag, der[start:end]


def _is_self_signed(certificate: x509.Certificate) -> bool:
    if certificate.issuer != certificate.subject:
        return False
    try:
        certificate.verify_directly_issued_by(certificate)
    except InvalidSignature:
        return False
    except UnsupportedAlgorithm, TypeError, ValueError:
        return True  # The algorithm is unsupported, so rely on the matching names.
    return True
