"""Packing, spooling and delivery of results."""

import asyncio
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from unittest.mock import AsyncMock

import orjson
import pytest

from runlane.core.errors import Conflict, Invalid, Refused, Unavailable
from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import AttemptResult
from runlane.scanning.worker.client import WorkerApi, retry_while_unavailable
from runlane.scanning.worker.delivery import ResultSender
from runlane.scanning.worker.spool import BatchIdentity, ResultPackage, Spool, pack_results
from tests.support.tcp import serve_tcp
from tests.support.waiting import WAIT_S

IDENTITY = BatchIdentity("d", "i", "ports_scanner", "1.0.0")


def make_result(job_id: str, *records: bytes, error: str | None = None) -> AttemptResult:
    return AttemptResult(job_id, 2, Outcome.COMPLETED, error, complete=True, reachable=True, records=records)


class FakeApi:
    """A fake results endpoint that returns the queued statuses and then 200."""

    def __init__(self) -> None:
        self.statuses: list[int] = []
        self.bodies: list[dict[str, object]] = []
        self.port = 0

    async def respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        length = next(
            int(line.split(b":")[1])
            for line in head.split(b"\r\n")
            if line.lower().startswith(b"content-length")
        )
        self.bodies.append(orjson.loads(await reader.readexactly(length)))
        status = self.statuses.pop(0) if self.statuses else 200
        text = orjson.dumps({"accepted": ["a"], "stale": [], "code": "result.test", "detail": "Test error."})
        head_out = f"HTTP/1.1 {status} X\r\nContent-Length: {len(text)}\r\nConnection: close\r\n\r\n"
        writer.write(head_out.encode() + text)


@pytest.fixture
async def server() -> AsyncIterator[FakeApi]:
    api = FakeApi()
    async with serve_tcp(api.respond) as api.port:
        yield api


@pytest.fixture
async def client(server: FakeApi) -> AsyncIterator[WorkerApi]:
    async with WorkerApi(f"http://127.0.0.1:{server.port}") as api:
        yield api


def files(folder: Path) -> list[Path]:
    return list(folder.glob("*.result"))


class TestPack:
    def test_body_has_one_line_per_job_with_records(self) -> None:
        (package,) = pack_results(
            IDENTITY, [make_result("a", b"1", b"2"), make_result("b"), make_result("c", b"3")]
        )

        assert package.body is not None
        assert [orjson.loads(line) for line in package.body.splitlines()] == [
            {"job": "a", "attempt": 2, "records": [1, 2]},
            {"job": "c", "attempt": 2, "records": [3]},
        ]

    def test_empty_results_have_no_body(self) -> None:
        (package,) = pack_results(IDENTITY, [make_result("a"), make_result("b")])

        assert package.body is None
        assert [job["job_id"] for job in package.fields["members"]] == ["a", "b"]  # type: ignore[attr-defined]

    def test_rejected_batch_has_null_tool_version(self) -> None:
        """The API refuses an empty version string."""
        (package,) = pack_results(BatchIdentity("d", "i", "bench", ""), [make_result("a")])

        assert orjson.loads(package.header)["members"][0]["tool_version"] is None

    def test_no_results_produce_no_packages(self) -> None:
        assert pack_results(IDENTITY, []) == []

    def test_header_that_would_be_too_large_is_split(self) -> None:
        packages = pack_results(
            IDENTITY, [make_result(f"j{number}", error="e" * 20_000) for number in range(60)]
        )

        assert len(packages) == 3
        assert all(len(package.header) < 600_000 for package in packages)


class TestSpool:
    async def test_package_round_trips(self, tmp_path: Path) -> None:
        spool = Spool(tmp_path, 1_000_000)
        (package,) = pack_results(IDENTITY, [make_result("a", b'{"x":1}')])

        path = await spool.put(package)

        assert path is not None
        assert await spool.load(path) == package
        assert stat.S_IMODE(path.stat().st_mode) == 0o600

    async def test_full_spool_rejects_package(self, tmp_path: Path) -> None:
        spool = Spool(tmp_path, 100)

        assert await spool.put(ResultPackage(b"{}", b"x" * 90)) is not None
        assert await spool.put(ResultPackage(b"{}", b"x" * 90)) is None

    async def test_unreadable_file_is_removed(self, tmp_path: Path) -> None:
        path = tmp_path / "x.result"
        path.write_bytes(b"\xff\x00 half a pack")

        assert await Spool(tmp_path, 100).load(path) is None
        assert not path.exists()

    async def test_file_that_is_removed_during_a_listing_is_left_out(self, tmp_path: Path) -> None:
        spool = Spool(tmp_path, 100)
        kept = await spool.put(ResultPackage(b"{}", None))
        (tmp_path / "sent.result").symlink_to("gone")  # The folder lists it, but `stat` does not find it.

        assert await spool.list_files() == [kept]
        assert await spool.put(ResultPackage(b"{}", None)) is not None


class TestDelivery:
    async def test_spooled_result_is_deleted_after_delivery(
        self, server: FakeApi, client: WorkerApi, tmp_path: Path
    ) -> None:
        server.statuses = [503, 503]
        (package,) = pack_results(IDENTITY, [make_result("a", b"1")])

        response = await ResultSender(client, Spool(tmp_path, 1_000_000), 1000).deliver(package, WAIT_S)

        assert response.accepted == ("a",)
        assert len(server.bodies) == 3
        assert files(tmp_path) == []

    async def test_undelivered_result_is_redelivered_from_spool(
        self, server: FakeApi, client: WorkerApi, tmp_path: Path
    ) -> None:
        server.statuses = [503] * 100
        deliverer = ResultSender(client, Spool(tmp_path, 1_000_000), 1000)
        (package,) = pack_results(IDENTITY, [make_result("a", b"1")])
        with pytest.raises(Unavailable):
            await deliverer.deliver(package, 0.3)
        assert len(files(tmp_path)) == 1

        server.statuses = []

        assert await deliverer.redeliver() == 1
        assert files(tmp_path) == []

    async def test_redelivery_passes_over_a_package_that_was_delivered_meanwhile(
        self, server: FakeApi, client: WorkerApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        spool = Spool(tmp_path, 1_000_000)
        for job_id in "ab":
            await spool.put(*pack_results(IDENTITY, [make_result(job_id, b"1")]))
        listed = await spool.list_files()
        monkeypatch.setattr(spool, "list_files", AsyncMock(return_value=listed))
        spool.remove(listed[0])

        assert await ResultSender(client, spool, 1000).redeliver() == 1
        assert len(server.bodies) == 1
        assert files(tmp_path) == []

    async def test_refused_result_is_not_kept(
        self, server: FakeApi, client: WorkerApi, tmp_path: Path
    ) -> None:
        server.statuses = [503, 422]
        (package,) = pack_results(IDENTITY, [make_result("a", b"1")])

        with pytest.raises(Invalid) as refused:
            await ResultSender(client, Spool(tmp_path, 1_000_000), 1000).deliver(package, WAIT_S)

        assert (refused.value.code, refused.value.detail) == ("result.test", "Test error.")
        assert files(tmp_path) == []

    async def test_package_is_kept_if_worker_is_rejected(
        self, server: FakeApi, client: WorkerApi, tmp_path: Path
    ) -> None:
        spool = Spool(tmp_path, 1_000_000)
        (package,) = pack_results(IDENTITY, [make_result("a", b"1")])
        await spool.put(package)
        server.statuses = [409]

        with pytest.raises(Conflict):
            await ResultSender(client, spool, 1000).redeliver()

        assert len(files(tmp_path)) == 1


class TestRetries:
    async def test_transient_error_is_retried(self) -> None:
        assert await retry_while_unavailable(failing(Unavailable("away"), 2), WAIT_S) == "response"

    async def test_permanent_error_is_not_retried(self) -> None:
        with pytest.raises(Refused):
            await retry_while_unavailable(failing(Refused("no"), 1), WAIT_S)

    async def test_retries_stop_at_timeout(self) -> None:
        with pytest.raises(Unavailable):
            await retry_while_unavailable(failing(Unavailable("away"), 1000), 0.2)


def failing(error: Exception, times: int) -> Callable[[], Awaitable[str]]:
    left = times

    async def call() -> str:
        nonlocal left
        left -= 1
        if left >= 0:
            raise error
        return "response"

    return call
