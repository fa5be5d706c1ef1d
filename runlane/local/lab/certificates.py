"""TLS certificates for the lab's servers, generated at each start so that no keys are stored."""

import ssl
import tempfile
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from runlane.local.lab.model import CertificateKind

AUTHORITY = "Lab Test Authority"
_BACKDATED = timedelta(days=400)
_EXPIRED_SINCE = timedelta(days=30)
_VALID_FOR = timedelta(days=90)


class CertificateFactory:
    """An issuer of test certificates. Their start and expiry dates are calculated from `now`."""

    def __init__(self, now: datetime) -> None:
        self._now = now
        self._authority = (_x509_name(AUTHORITY), _new_key())

    def server_context(self, kind: CertificateKind, names: tuple[str, ...]) -> ssl.SSLContext:
        """Create a TLS context with a new certificate for `names`. The first is the certificate's subject."""
        key = _new_key()
        subject = _x509_name(names[0])
        issuer, issuer_key = (subject, key) if kind is CertificateKind.SELF_SIGNED else self._authority
        expires_in = -_EXPIRED_SINCE if kind is CertificateKind.EXPIRED else _VALID_FOR
        certificate = (
            x509.CertificateBuilder(subject_name=subject, issuer_name=issuer)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(self._now - _BACKDATED)
            .not_valid_after(self._now + expires_in)
            .add_extension(
                x509.SubjectAlternativeName([x509.DNSName(name) for name in names]), critical=False
            )
            .sign(issuer_key, hashes.SHA256())
        )
        return _load(certificate, key)


def _new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _x509_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _load(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> ssl.SSLContext:
    """Build a TLS server context from a certificate and its key.

    They pass through a private temporary file, because `ssl` loads keys only from files.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "server.pem")
        path.write_bytes(private + certificate.public_bytes(serialization.Encoding.PEM))
        context.load_cert_chain(path)
    return context
