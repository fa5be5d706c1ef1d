"""A TLS-terminating proxy for tests."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from tests.support.tcp import serve_proxy


@dataclass(frozen=True, slots=True)
class TlsProxy:
    """The proxy's address and the CA certificate that clients must trust."""

    address: str
    authority: Path


@asynccontextmanager
async def serve_tls_proxy(
    port: int, folder: Path, *, is_self_signed: bool = False
) -> AsyncIterator[TlsProxy]:
    """Accept HTTP/2 over TLS on `localhost` and forward it to a loopback port."""
    authority, chain = (write_self_signed if is_self_signed else write_certificates)(folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(chain)
    context.set_alpn_protocols(["h2"])

    async with serve_proxy("127.0.0.1", port, tls=context) as proxy_port:
        yield TlsProxy(f"https://localhost:{proxy_port}", authority)


def write_certificates(folder: Path) -> tuple[Path, Path]:
    """Write a CA certificate and a server certificate with its key, and return both paths."""
    authority_key, server_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    authority = _builder("Test Authority", "Test Authority", authority_key)
    authority = authority.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    server = _builder("localhost", "Test Authority", server_key)
    server = server.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    pem = serialization.Encoding.PEM
    private = server_key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    trusted, chain = folder / "authority.pem", folder / "server.pem"
    trusted.write_bytes(authority.sign(authority_key, hashes.SHA256()).public_bytes(pem))
    chain.write_bytes(private + server.sign(authority_key, hashes.SHA256()).public_bytes(pem))
    return trusted, chain


def write_self_signed(folder: Path) -> tuple[Path, Path]:
    """Like `write_certificates`, but the server is its own authority, as after `openssl req -x509`."""
    key, pem = ec.generate_private_key(ec.SECP256R1()), serialization.Encoding.PEM
    server = _builder("localhost", "localhost", key)
    server = server.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    server = server.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    trusted, chain = folder / "authority.pem", folder / "server.pem"
    trusted.write_bytes(server.sign(key, hashes.SHA256()).public_bytes(pem))
    chain.write_bytes(private + trusted.read_bytes())
    return trusted, chain


def _builder(subject: str, issuer: str, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return x509.CertificateBuilder(
        subject_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)]),
        issuer_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, issuer)]),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(days=1),
        not_valid_after=now + timedelta(days=1),
    )
