"""Garage from conda-forge: the S3 operations that Runlane uses, access control and recovery."""

import asyncio
import hashlib
import os
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import httpx2
import psutil
import pytest

from activities.sweeps import SweepActivities
from runlane.clients.storage import CorruptObject, Storage, StorageRejected, keys_older_than, object_key
from runlane.core import names
from runlane.core.config import StorageConfig
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.garage import GarageStore
from runlane.local.embedded.state import LOOPBACK
from runlane.local.embedded.supervisor import Stack
from runlane.local.embedded.urls import EXTERNAL_VARIABLES
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.settings import Settings
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.servers.sources import CONDA_FORGE, require_conda_servers, stack_environment
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.integration, pytest.mark.slow]

BODY = os.urandom(100_000)
"""Large enough for Garage to store it in a block file instead of the metadata database."""


class SupervisorKilled(Exception):
    pass


@pytest.fixture(scope="module", autouse=True)
async def _installed() -> None:
    await require_conda_servers()


@pytest.fixture(scope="module")
async def garage(_installed: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stack]:
    async with _open(tmp_path_factory.mktemp("garage") / ("long, with spaces " * 10)) as stack:
        yield stack


@pytest.fixture
async def bucket(garage: Stack) -> Storage:
    storage = Storage(_config(garage), f"test-{uuid4().hex}")
    assert not await storage.exists()
    await storage.ensure_bucket()
    return storage


@pytest.mark.parametrize("size", [0, 10, 12 * 2**20], ids=["empty", "inline", "multipart"])
async def test_object_is_read_back(bucket: Storage, size: int) -> None:
    body = os.urandom(size)

    await bucket.put("a b/c+d", body)

    assert await bucket.get_size("a b/c+d") == size
    assert await _load(bucket, "a b/c+d", body) == body


async def test_missing_object_and_bucket_are_recognized(garage: Stack, bucket: Storage) -> None:
    for storage in (bucket, Storage(_config(garage), "missing")):
        assert await storage.get_size("missing") is None
        with pytest.raises(CorruptObject, match="does not exist"):
            await _load(storage, "missing")


async def test_objects_are_listed_in_pages_and_deleted_in_bulk(bucket: Storage) -> None:
    for key in ("a/1", "a/2 +", "a/3", "b/1"):
        await bucket.put(key, b"x")

    page = await bucket.list_page("a/1", 2)
    await bucket.discard(["a/1", "missing", "a/3"])

    assert [item.key for item in page if item.last_modified] == ["a/2 +", "a/3"]
    assert await bucket.keys("a/") == ["a/2 +"]


async def test_sweep_deletes_unreferenced_results_once_they_are_old(
    bucket: Storage,
    sweeps: SweepHarness,
    workspace_id: UUID,
    settings: Settings,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("activities.sweeps.PAGE_SIZE", 2)
    activities = SweepActivities(
        sweeps.pool, sweeps.temporal, replace(sweeps.buckets, results=bucket), settings.sweep_config
    )
    unrelated = f"{workspace_id}/notes.txt"
    before = datetime.now(UTC) - timedelta(milliseconds=1)  # Garage rounds times down to milliseconds.
    for key in (unrelated, *(object_key(workspace_id, uuid4()) for _ in range(4))):
        await bucket.put(key, b"x")

    async def sweep_older_than(at: datetime) -> SweepCounts:
        # Garage's objects cannot be backdated, so the cutoff moves instead.
        monkeypatch.setattr("activities.sweeps.keys_older_than", lambda page, _: keys_older_than(page, at))
        return await replace(sweeps, activities=activities).sweep(SweepPart.STAGED_OBJECTS)

    assert await sweep_older_than(before) == SweepCounts(examined=5, changed=0)
    assert await sweep_older_than(datetime.now(UTC)) == SweepCounts(examined=5, changed=4)
    assert await bucket.keys() == [unrelated]


async def test_large_presigned_upload_is_read_back(bucket: Storage) -> None:
    body = os.urandom(12 * 2**20 + 1)

    url = await bucket.upload_url("result", len(body))
    async with httpx2.AsyncClient(trust_env=False, timeout=WAIT_S) as http:
        (await http.put(url, content=body)).raise_for_status()

    assert await _load(bucket, "result", body) == body


async def test_presigned_url_accepts_only_the_signed_size(bucket: Storage) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield BODY * 2

    url = await bucket.upload_url("result", len(BODY))
    # Garage may close a connection without an answer, before or after the whole body is sent.
    async with httpx2.AsyncClient(trust_env=False, limits=httpx2.Limits(max_keepalive_connections=0)) as http:
        for content in (BODY[:-1], BODY + b"x", chunks()):
            with suppress(httpx2.NetworkError, httpx2.RemoteProtocolError):
                assert (await http.put(url, content=content)).is_client_error
        assert await bucket.get_size("result") is None
        (await http.put(url, content=BODY)).raise_for_status()

    assert await _load(bucket, "result") == BODY


async def test_requests_need_credentials(garage: Stack) -> None:
    async with httpx2.AsyncClient(trust_env=False) as http:
        assert (await http.get(f"{garage.urls.s3_endpoint}/{names.RESULTS_BUCKET}")).status_code == 403
    with pytest.raises(StorageRejected):
        await Storage(replace(_config(garage), secret_key="wrong")).exists()


def test_sockets_and_files_are_private(garage: Stack) -> None:
    addresses = {tuple(each.laddr) for each in psutil.Process(garage.pid("s3")).net_connections()}
    assert addresses == {(LOOPBACK, garage.port(name)) for name in GarageStore.port_names}
    assert [path for path in (garage.folder / "s3").rglob("*") if path.stat().st_mode & 0o077] == []


@pytest.mark.parametrize("truncated", [None, "cluster_layout", "node_key", "node_key.pub"])
async def test_objects_survive_a_crash(garage: Stack, bucket: Storage, truncated: str | None) -> None:
    await bucket.put("kept", BODY)

    killed = garage.kill("s3")
    if truncated:
        (garage.folder / "s3/metadata" / truncated).write_bytes(b"")
    await asyncio.wait_for(garage.wait_for_restart("s3", killed), WAIT_S)

    assert await _load(bucket, "kept") == BODY


async def test_restart_removes_partly_written_blocks(garage: Stack, bucket: Storage) -> None:
    await bucket.put("kept", BODY)
    await garage.stop_process("s3")
    block = next((garage.folder / "s3/data").glob("*/*/*"))
    partial = block.with_suffix(".tmp9c7083de")
    partial.write_bytes(BODY[:100])

    await garage.restart("s3")

    assert not partial.exists()
    assert await _load(bucket, "kept") == BODY


async def test_start_fails_at_once_if_a_port_is_in_use(garage: Stack) -> None:
    await garage.stop_process("s3")
    with socket.create_server((LOOPBACK, garage.port("s3"))), pytest.raises(StackError, match="is in use"):
        await garage.restart("s3")

    assert await garage.restart("s3")


async def test_objects_survive_a_move_and_new_ports(tmp_path: Path) -> None:
    async with _open(tmp_path / "before") as stack:
        await Storage(_config(stack)).put("kept", BODY)
        ports = [stack.port(name) for name in GarageStore.port_names]
    moved = (tmp_path / "before").rename(tmp_path / "after")

    with ExitStack() as sockets:
        for port in ports:
            sockets.enter_context(socket.create_server((LOOPBACK, port)))
        async with _open(moved) as stack:
            assert await _load(Storage(_config(stack)), "kept") == BODY


@pytest.mark.parametrize("operation", ["UpdateClusterLayout", "ApplyClusterLayout", "ImportKey", "UpdateKey"])
async def test_interrupted_first_start_is_completed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, operation: str
) -> None:
    call_admin = GarageStore._call_admin

    def interrupt(store: GarageStore, name: str, body: Mapping[str, object] | None = None) -> Any:
        if name == operation:
            raise SupervisorKilled
        return call_admin(store, name, body)

    with monkeypatch.context() as first_start:
        first_start.setattr(GarageStore, "_call_admin", interrupt)
        with pytest.raises(SupervisorKilled):
            async with _open(tmp_path):
                pass

    async with _open(tmp_path) as stack:
        assert await Storage(_config(stack)).exists()


def _open(folder: Path) -> AbstractAsyncContextManager[Stack]:
    """Start only the S3 server, with a region setting that the stack has to override."""
    others = {
        name: "unused" for server, each in EXTERNAL_VARIABLES.items() if server != "s3" for name in each
    }
    env = stack_environment(CONDA_FORGE) | others | {"RUNLANE_S3_REGION": "eu-west-1"}
    return Stack.open(folder, env)


def _config(stack: Stack) -> StorageConfig:
    variables = {name: value for name, value in stack.environment().items() if name.startswith("RUNLANE_S3_")}
    return Settings.model_validate(
        {name.removeprefix("RUNLANE_").lower(): value for name, value in variables.items()}
    ).storage


async def _load(storage: Storage, key: str, body: bytes = BODY) -> bytes:
    return await storage.load(key, size_bytes=len(body), sha256=hashlib.sha256(body).digest())
