"""The certificate authorities (CAs) that every client in this process trusts.

The system's CAs are trusted by default. `SSL_CERT_FILE` replaces them, and `RUNLANE_CA_FILE` adds more.
"""

import os
import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from runlane_sdk.errors import NotConfigured

if TYPE_CHECKING:
    import ssl

CA_FILE_VARIABLE: Final = "RUNLANE_CA_FILE"
_SYSTEM_FILES: Final = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt")
"""Debian's and Red Hat's locations. An interpreter from elsewhere, such as conda, has a bundle of its own."""


def ca_file() -> str | None:
    """Return the path in `RUNLANE_CA_FILE`, which holds additional CA certificates, if it is set."""
    return os.environ.get(CA_FILE_VARIABLE) or None


def system_ca_file() -> str | None:
    """Return the path of the system's CA certificate bundle, if it has one."""
    import ssl

    own = ssl.get_default_verify_paths().cafile
    if own and os.environ.get("SSL_CERT_FILE"):
        return own
    return next(filter(os.path.isfile, _SYSTEM_FILES), own)


def ssl_context() -> "ssl.SSLContext":
    """Return the process's shared TLS client context.

    Do not modify the context. It is cached because loading CA certificates takes tens of milliseconds.
    """
    return _shared_context(os.environ.get("SSL_CERT_FILE"), ca_file())


@cache
def _shared_context(*_cache_key: str | None) -> "ssl.SSLContext":
    return create_ssl_context()


def create_ssl_context() -> "ssl.SSLContext":
    """Create a TLS client context that trusts the CAs in `RUNLANE_CA_FILE` as well as the default ones.

    It verifies the chain, the dates and the host name alike on every version of Python. By default, 3.13 and
    later also demand the extensions that RFC 5280 prescribes, one of which a CA from `openssl req -x509`
    lacks. They also stop at a trusted intermediate certificate, even if its root has expired.

    Raises:
        NotConfigured: `RUNLANE_CA_FILE` is unreadable or contains no certificate.
    """
    import ssl

    if _is_customized() or sys.platform == "linux":
        context = ssl.create_default_context()
        if not os.environ.get("SSL_CERT_FILE") and (bundle := system_ca_file()):
            context.load_verify_locations(bundle)
    else:
        import httpx2

        context = httpx2.create_ssl_context()  # It can ask the trust store of macOS or Windows.
    context.verify_flags &= ~(ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN)
    try:
        if path := ca_file():
            context.load_verify_locations(path)
    except OSError as error:
        raise NotConfigured(
            f"{CA_FILE_VARIABLE}: Cannot load {path!r} ({error.strerror}). Use a file of PEM certificates."
        ) from None
    return context


def root_certificates() -> bytes | None:
    """Return all trusted CA certificates as PEM for gRPC clients, or None to use the client's defaults."""
    if not _is_customized():
        return None
    return b"\n".join(Path(path).read_bytes() for path in (system_ca_file(), ca_file()) if path)


def _is_customized() -> bool:
    return bool(ca_file() or os.environ.get("SSL_CERT_FILE"))
