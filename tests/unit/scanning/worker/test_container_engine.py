"""The engine client against a fake server, for TLS and for conflicts that are hard to provoke."""

import json
import ssl
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from urllib3.exceptions import InsecureRequestWarning

from runlane.core.errors import Refused, Unavailable
from runlane.scanning.worker.containers.engine import ContainerEngine
from runlane.scanning.worker.containers.watchdog import run_watchdog
from tests.support.scanner.tls_proxy import write_certificates
from tests.support.servers.tls import Authority
from tests.support.waiting import until


@dataclass(slots=True)
class FakeEngine:
    """State of a fake engine with one container."""

    status: str | None = "running"
    """None if the container does not exist."""
    has_conflict: bool = True
    removed: list[str] = field(default_factory=list)
    url: str = ""


@contextmanager
def serve_fake_engine(context: ssl.SSLContext | None = None) -> Iterator[FakeEngine]:
    fake = FakeEngine()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            if self.path.endswith("/version"):
                self._respond(200, {"ApiVersion": "1.41"})
            elif "/containers/json" in self.path:
                self._respond(200, [{"Id": "one"}])
            elif fake.status is None:
                self._respond(404, {"message": "No such container"})
            else:
                self._respond(200, {"State": {"Status": fake.status}})

        def do_DELETE(self) -> None:
            if fake.has_conflict:
                self._respond(409, {"message": "conflict"})
            else:
                fake.removed.append(self.path.partition("/containers/")[2].partition("?")[0])
                self._respond(204, None)

        def log_message(self, *_: object) -> None:
            pass

        def _respond(self, status: int, body: object) -> None:
            text = b"" if body is None else json.dumps(body).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    if context is not None:
        server.socket = context.wrap_socket(server.socket, server_side=True)
    fake.url = f"tcp://localhost:{server.server_address[1]}"
    serving = threading.Thread(target=server.serve_forever)
    serving.start()
    try:
        yield fake
    finally:
        server.shutdown()
        serving.join()
        server.server_close()


@asynccontextmanager
async def open_engine(url: str) -> AsyncIterator[ContainerEngine]:
    engine = await ContainerEngine.open(url, 1)
    try:
        yield engine
    finally:
        engine.close()


@pytest.mark.parametrize("status", ["removing", None])
async def test_concurrent_removal_is_not_an_error(status: str | None) -> None:
    with serve_fake_engine() as fake:
        fake.status = status
        async with open_engine(fake.url) as engine:
            await engine.remove("one")


@pytest.mark.parametrize("status", ["running", "dead"])
async def test_conflict_is_an_error_if_container_remains(status: str) -> None:
    with serve_fake_engine() as fake:
        fake.status = status
        async with open_engine(fake.url) as engine:
            with pytest.raises(Refused):
                await engine.remove("one")


@pytest.fixture
def mutual_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    """Return a server context that requires client certificates, and configure the client to match."""
    authority, chain = write_certificates(tmp_path)
    for name, source in (("ca.pem", authority), ("cert.pem", chain), ("key.pem", chain)):
        (tmp_path / name).write_bytes(source.read_bytes())
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tmp_path / "of the machine.pem"))
    monkeypatch.setenv("DOCKER_TLS_VERIFY", "1")
    monkeypatch.setenv("DOCKER_CERT_PATH", str(tmp_path))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(chain)
    context.load_verify_locations(authority)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


async def test_client_uses_tls_certificates_from_environment(
    mutual_tls: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serve_fake_engine(mutual_tls) as fake:
        async with open_engine(fake.url) as engine:
            container_ids = await engine.list_by_labels({"a": "b"})
        monkeypatch.delenv("DOCKER_TLS_VERIFY")
        monkeypatch.delenv("DOCKER_CERT_PATH")
        with pytest.raises(Unavailable):
            await ContainerEngine.open(fake.url, 1)

    assert container_ids == ["one"]


@pytest.mark.parametrize("is_verified", [True, False])
async def test_engine_of_another_authority_is_rejected_if_it_is_verified(
    mutual_tls: ssl.SSLContext, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_verified: bool
) -> None:
    (tmp_path / "ca.pem").write_bytes(Authority(tmp_path / "other").ca_file.read_bytes())
    monkeypatch.setenv("DOCKER_TLS_VERIFY", "1" if is_verified else "")
    outcome = (
        pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED")
        if is_verified
        else pytest.warns(InsecureRequestWarning)
    )

    with serve_fake_engine(mutual_tls) as fake, outcome:
        async with open_engine(fake.url):
            pass


async def test_watchdog_removes_containers_over_tls(mutual_tls: ssl.SSLContext) -> None:
    with serve_fake_engine(mutual_tls) as fake:
        fake.has_conflict = False
        async with run_watchdog(fake.url, "incarnation"):
            pass  # Exit without reporting a clean shutdown, like a killed worker.
        await until(lambda: fake.removed)
        # The second pass catches containers that were created late.
        await until(lambda: len(fake.removed) > 1)

    assert set(fake.removed) == {"one"}
