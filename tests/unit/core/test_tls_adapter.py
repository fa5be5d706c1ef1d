"""The adapter for `requests` is as strict about a server's name as urllib3 is."""

import asyncio
import ssl
from contextlib import nullcontext
from pathlib import Path

import pytest
import requests

from runlane.core.tls_adapter import TlsAdapter
from tests.support.scanner.probe_servers import Reply, serve_http
from tests.support.servers.tls import Authority


@pytest.mark.parametrize("has_alternative_name", [True, False])
async def test_common_name_alone_is_rejected(tmp_path: Path, has_alternative_name: bool) -> None:
    authority = Authority(tmp_path, is_homemade=True)
    identity = authority.issue("localhost", common_name="" if has_alternative_name else "localhost")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(identity.cert_file, identity.key_file)
    outcome = nullcontext() if has_alternative_name else pytest.raises(requests.exceptions.SSLError)

    async with serve_http(lambda _: Reply(b""), tls=context) as server:
        with requests.Session() as session, outcome:
            session.trust_env = False
            session.mount("https://", TlsAdapter())
            url = f"https://localhost:{server.port}"
            await asyncio.to_thread(session.get, url, verify=str(authority.ca_file))
