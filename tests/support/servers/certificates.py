"""Certificate files for test servers."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

_AUTHORITY: Final = x509.Name.from_rfc4514_string("CN=Test CA")
_AUTHORITY_KEY: Final = ec.generate_private_key(ec.SECP256R1())
AUTHORITY_PEM: Final = (
    x509.CertificateBuilder(_AUTHORITY, _AUTHORITY, _AUTHORITY_KEY.public_key(), x509.random_serial_number())
    .not_valid_before(datetime.now(UTC) - timedelta(days=365))
    .not_valid_after(datetime.now(UTC) + timedelta(days=365))
    .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    .sign(_AUTHORITY_KEY, hashes.SHA256())
    .public_bytes(Encoding.PEM)
    .decode()
)
"""The issuer of the certificates that are not self-signed."""


def nginx_certificate(
    folder: Path, *names: str, days: int = 90, age_days: int = 60, self_signed: bool = False
) -> str:
    """Write a certificate for `names` that expires in `days`, and return the nginx directives that use it."""
    key, subject = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={names[0]}")
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(subject_name=subject, issuer_name=subject if self_signed else _AUTHORITY)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=age_days))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
        .sign(key if self_signed else _AUTHORITY_KEY, hashes.SHA256())
    )
    path = folder / f"{certificate.serial_number}.pem"
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(private + certificate.public_bytes(Encoding.PEM))
    return f"ssl_certificate {path}; ssl_certificate_key {path};"
