"""A private certificate authority, and nginx as a TLS front for HTTP and gRPC servers."""

import ipaddress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

LOOPBACK = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Identity:
    cert_file: Path
    key_file: Path


class Authority:
    """An authority whose certificate is in `ca_file`.

    Its certificates pass OpenSSL's strict checks, unless it `is_homemade`. Then it states no key usage, like
    one from `openssl req -x509`. With a `parent`, it is an intermediate authority.
    """

    def __init__(self, folder: Path, *, is_homemade: bool = False, parent: Authority | None = None) -> None:
        folder.mkdir(exist_ok=True)
        self.ca_file = folder / "ca.pem"
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name.from_rfc4514_string(f"CN=Test CA {x509.random_serial_number()}")
        usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        signer = parent or self
        builder = signer._builder(self._name, self._key)
        if not is_homemade:
            builder = builder.add_extension(usage, critical=True)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        self.ca_file.write_bytes(builder.sign(signer._key, hashes.SHA256()).public_bytes(Encoding.PEM))

    def issue(self, name: str = LOOPBACK, *, common_name: str = "") -> Identity:
        """Write a server or client certificate for a host name or IPv4 address.

        With a `common_name`, it has only that name, and no subject alternative name.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        host = x509.IPAddress(ipaddress.ip_address(name)) if name[0].isdigit() else x509.DNSName(name)
        builder = self._builder(x509.Name.from_rfc4514_string(f"CN={common_name or name}"), key)
        if not common_name:
            builder = builder.add_extension(x509.SubjectAlternativeName([host]), critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        path = self.ca_file.with_name(str(certificate.serial_number))
        identity = Identity(path.with_suffix(".pem"), path.with_suffix(".key"))
        identity.cert_file.write_bytes(certificate.public_bytes(Encoding.PEM))
        identity.key_file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return identity

    def _builder(self, subject: x509.Name, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
        now, public_key = datetime.now(UTC), key.public_key()
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateBuilder(self._name, subject, public_key, x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=1))
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
            .add_extension(issuer, critical=False)
        )


def http_front(port: int, upstream_url: str, identity: Identity) -> str:
    """Return an nginx server block that forwards HTTPS, including streams and signed S3 requests."""
    return f"""server {{
        listen {LOOPBACK}:{port} ssl; {_certificate(identity)} client_max_body_size 0;
        location / {{
            proxy_pass {upstream_url}; proxy_http_version 1.1; proxy_set_header Host $http_host;
            proxy_buffering off;
        }}
    }}"""


def grpc_front(
    port: int, upstream: str, identity: Identity, *, client_ca_file: Path | None = None, api_key: str = ""
) -> str:
    """Return an nginx server block that forwards gRPC, optionally only with a client certificate or key."""
    mutual = f"ssl_verify_client on; ssl_client_certificate {client_ca_file};" if client_ca_file else ""
    guard = f'if ($http_authorization != "Bearer {api_key}") {{ return 401; }}' if api_key else ""
    return f"""server {{
        listen {LOOPBACK}:{port} ssl http2; {_certificate(identity)} {mutual} client_max_body_size 0;
        location / {{ {guard} grpc_pass grpc://{upstream}; grpc_read_timeout 90s; }}
    }}"""


def _certificate(identity: Identity) -> str:
    return f"ssl_certificate {identity.cert_file}; ssl_certificate_key {identity.key_file};"
