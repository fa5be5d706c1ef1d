"""Certificate verification for the libraries that send their requests with `requests`."""

import ssl
from typing import Any

from requests import PreparedRequest
from requests.adapters import HTTPAdapter


class TlsAdapter(HTTPAdapter):
    """Verifies the chain, the dates and the host name, but without OpenSSL's strict checks.

    Those are on by default, and reject a private CA that was made with `openssl req -x509`. Runlane's other
    clients leave them out too. The session's `verify` and `cert` still choose the certificates, and must not
    change after the first request.
    """

    def __init__(self) -> None:
        super().__init__()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # urllib3 loads the certificates into it.
        self._context.hostname_checks_common_name = False  # As in urllib3's own context.

    def build_connection_pool_key_attributes(
        self, request: PreparedRequest, verify: bool | str, cert: Any = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
        return host, (pool | {"ssl_context": self._context} if verify else pool)
