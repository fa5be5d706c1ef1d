"""The worker API client against disconnects, malformed or endless responses, and path prefixes."""

import asyncio
import ssl
import traceback
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import orjson
import pytest

from runlane.core.errors import Defect, Refused, Unavailable
from runlane.scanning import protocol
from runlane.scanning.worker.client import WorkerApi, retry_while_unavailable
from tests.support.servers.tls import Authority, Identity
from tests.support.tcp import serve_tcp

TOKEN = "rlw_the-token"
SIGNED = "/bucket/a%2Fb.ndjson?X-Amz-Signature=c%2Fd%7E+e~f"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
JOIN_REQUEST = protocol.JoinRequest("host", ("probe",), {"probe": 1}, "1", "life")


@dataclass
class Server:
    """A scripted loopback server that closes the connection if the handler yields nothing."""

    handler: Callable[[Server, str], AsyncIterator[bytes]]
    url: str = ""
    heads: list[str] = field(default_factory=list)
    open: list[asyncio.StreamWriter] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.open.append(writer)
        while await self._exchange(reader, writer):
            pass

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        lengths = [line[15:] for line in head.lower().split("\r\n") if line.startswith("content-length:")]
        await reader.readexactly(int(lengths[0]) if lengths else 0)
        self.heads.append(head)
        responded = False
        async for part in self.handler(self, head):
            responded = True
            writer.write(part)
            await writer.drain()
        return responded


@asynccontextmanager
async def served(
    handler: Callable[[Server, str], AsyncIterator[bytes]], identity: Identity | None = None
) -> AsyncIterator[Server]:
    server, context = Server(handler), None
    if identity is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(identity.cert_file, identity.key_file)
    async with serve_tcp(server.serve, tls=context) as port:
        server.url = f"{'https' if identity else 'http'}://127.0.0.1:{port}"
        yield server


def reply(body: object, status: int = 200, more: str = "") -> bytes:
    text = orjson.dumps(body)
    return f"HTTP/1.1 {status} Said\r\nContent-Length: {len(text)}\r\n{more}\r\n".encode() + text


async def empty_response(server: Server, head: str) -> AsyncIterator[bytes]:
    yield reply({})


async def hang_up(server: Server, head: str) -> AsyncIterator[bytes]:
    parts: tuple[bytes, ...] = ()
    for part in parts:
        yield part


async def redirect(server: Server, head: str) -> AsyncIterator[bytes]:
    yield reply({}, 307, "Location: /v1/worker/elsewhere\r\n")


async def malformed_response(server: Server, head: str) -> AsyncIterator[bytes]:
    yield b"what?\r\n\r\n"


async def endless_response(server: Server, head: str) -> AsyncIterator[bytes]:
    yield CHUNKED
    while True:
        yield b"100000\r\n" + b" " * 0x100000 + b"\r\n"


async def bucket(server: Server, head: str) -> AsyncIterator[bytes]:
    is_upload = head.startswith("PUT ")
    yield reply(None) if is_upload else reply({"url": f"{server.url}{SIGNED}", "key": "k"})


async def broken_bucket(server: Server, head: str) -> AsyncIterator[bytes]:
    async for part in malformed_response(server, head) if head.startswith("PUT ") else bucket(server, head):
        yield part


class TestConnection:
    @pytest.mark.parametrize("kind", ["close", "abort"])
    async def test_client_reconnects_after_idle_connection_is_closed(self, kind: str) -> None:
        async with served(empty_response) as server, WorkerApi(server.url) as api:
            await api.leave()
            getattr(server.open[0].transport, kind)()

            await retry_while_unavailable(api.leave, 10.0)

        assert len(server.open) == 2

    async def test_client_is_closed_if_cancelled_while_closing(self) -> None:
        async def use(api: WorkerApi) -> None:
            async with api:
                await api.leave()
                task.cancel()

        async with served(empty_response) as server:
            api = WorkerApi(server.url)
            task = asyncio.create_task(use(api))
            await asyncio.wait([task])

        assert task.cancelled()
        assert (api._http.closed, api._bucket.closed) == (True, True)

    async def test_disconnect_is_retryable(self) -> None:
        async with served(hang_up) as server, WorkerApi(server.url) as api:
            with pytest.raises(Unavailable):
                await api.leave()

    async def test_connection_is_reused(self) -> None:
        async with served(empty_response) as server, WorkerApi(server.url) as api:
            for _ in range(3):
                await api.leave()

        assert (len(server.open), len(server.heads)) == (1, 3)

    async def test_unreachable_server_is_retryable(self) -> None:
        async with served(empty_response) as server:
            pass
        async with WorkerApi(server.url) as api:
            with pytest.raises(Unavailable, match="The API is unreachable"):
                await api.leave()

    async def test_proxy_variables_are_ignored(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
        async with served(empty_response) as server, WorkerApi(server.url) as api:
            await api.leave()

        assert len(server.heads) == 1


class TestRequest:
    @pytest.mark.parametrize("path", ["", "/", "/behind/a%2Fb", "/behind/a%2Fb/"])
    async def test_base_url_path_prefixes_requests(self, path: str) -> None:
        async with served(empty_response) as server, WorkerApi(server.url + path) as api:
            await api.leave()

        assert server.heads[0].startswith(f"POST {path.rstrip('/')}/v1/worker/leave HTTP/1.1\r\n")

    async def test_redirect_is_not_followed(self) -> None:
        async with served(redirect) as server, WorkerApi(server.url) as api:
            with pytest.raises(Refused):
                await api.leave()

        assert len(server.heads) == 1

    async def test_upload_uses_presigned_url_unchanged(self) -> None:
        body = b"x" * 3_000_000
        async with served(bucket) as server, WorkerApi(server.url) as api:
            staged = await api.upload("d", body)

        upload = server.heads[1]
        assert (staged.key, staged.size) == ("k", len(body))
        assert upload.startswith(f"PUT {SIGNED} HTTP/1.1\r\n")
        assert f"content-length: {len(body)}\r\n" in upload.lower()
        assert not any(name in upload.lower() for name in ("content-type", "authorization", "chunked"))


class TestTls:
    async def test_ca_file_is_trusted_for_the_api_and_the_bucket(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        authority = Authority(tmp_path)
        monkeypatch.setenv("RUNLANE_CA_FILE", str(authority.ca_file))
        async with served(bucket, authority.issue()) as server, WorkerApi(server.url) as api:
            await api.upload("dispatch", b"body")

        assert [head.split()[0] for head in server.heads] == ["POST", "PUT"]

    @pytest.mark.parametrize(("is_trusted", "name"), [(False, "127.0.0.1"), (True, "other.test")])
    async def test_unknown_authority_or_wrong_name_is_rejected(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_trusted: bool, name: str
    ) -> None:
        authority = Authority(tmp_path)
        monkeypatch.setenv("RUNLANE_CA_FILE", str(authority.ca_file) if is_trusted else "")
        async with served(empty_response, authority.issue(name)) as server, WorkerApi(server.url) as api:
            with pytest.raises(Unavailable, match="certificate verify failed"):
                await api.leave()

        assert not server.heads


class TestResponse:
    async def test_response_size_is_limited(self) -> None:
        async with served(endless_response) as server, WorkerApi(server.url) as api:
            with pytest.raises(Unavailable, match="limit of 67108864 bytes"):
                await api.leave()

    async def test_error_shows_neither_the_token_nor_the_signed_address(self) -> None:
        async with served(malformed_response) as server, WorkerApi(server.url) as api:
            with pytest.raises(Unavailable) as joining:
                await api.join(JOIN_REQUEST, TOKEN)
        async with served(broken_bucket) as server, WorkerApi(server.url) as api:
            with pytest.raises(Unavailable) as uploading:
                await api.upload("d", b"x")

        assert TOKEN not in joining.value.detail
        assert "Signature" not in uploading.value.detail

    async def test_malformed_control_stream_is_retryable(self, monkeypatch: pytest.MonkeyPatch) -> None:
        received = asyncio.Event()

        async def break_off(server: Server, head: str) -> AsyncIterator[bytes]:
            yield CHUNKED + b'd\r\n{"hello": 1}\n\r\n'
            await received.wait()
            yield b"what?\r\n"

        async with served(break_off) as server, WorkerApi(server.url) as api:
            messages = api.stream()
            assert await anext(messages) == {"hello": 1}
            monkeypatch.setattr("runlane.scanning.worker.client._STREAM_IDLE_TIMEOUT_S", 0.2)
            received.set()
            with pytest.raises(Unavailable, match="cannot receive commands from the API"):
                await anext(messages)


def test_response_may_contain_fields_of_a_newer_protocol() -> None:
    raw: dict[str, object] = {"cancel": [{"job_id": "j", "attempt": 1, "new": 1}], "new": 1}
    raw |= {"rotate": False, "fingerprints_revision": 0}

    assert protocol.parse_response(protocol.HeartbeatResponse, raw) == protocol.HeartbeatResponse(
        (protocol.JobAttempt("j", 1),), must_rotate=False, fingerprints_revision=0
    )


def test_invalid_response_does_not_leak_the_token() -> None:
    with pytest.raises(Defect, match="worker_id") as caught:
        protocol.parse_response(protocol.JoinResponse, {"token": TOKEN})

    assert TOKEN not in "".join(traceback.format_exception(caught.value))
