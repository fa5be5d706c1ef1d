"""Result uploads: size and ownership checks, quotas and cleanup."""

import asyncio
import hashlib
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit
from uuid import UUID, uuid4

import httpx2
import pytest

from runlane.clients.storage import Storage, UploadSigner
from runlane.core.errors import Invalid, Unavailable
from runlane.maintenance.model import SweepPart
from runlane.registry.scan_jobs import staging
from runlane.settings import Settings
from tests.support.registry.sweep_harness import open_sweep_harness
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.scanner.worker_host import JoinedWorker, claimed_host, dispatch, joined_host, package, post

pytestmark = pytest.mark.integration

BODY = b"x" * 1000


@pytest.fixture
def storage(settings: Settings) -> Storage:
    return Storage(settings.storage)


async def request_upload(
    deployment: WorkerHarness, host: JoinedWorker, dispatch_id: str, body: bytes = BODY
) -> dict[str, str]:
    """Request an upload URL and return the response body."""
    request = {"dispatch_id": dispatch_id, "size": len(body), "sha256": hashlib.sha256(body).hexdigest()}
    headers = {"Authorization": f"Bearer {host.joined.token}", "X-Runlane-Incarnation": host.incarnation}
    response = await post(deployment, "/uploads", request, **headers)
    payload: dict[str, str] = response.json()
    return payload


async def put(url: str, body: bytes | AsyncIterator[bytes]) -> int:
    """Upload a body and return the HTTP status."""
    async with httpx2.AsyncClient(trust_env=False) as http:
        return (await http.put(url, content=body)).status_code


async def in_pieces(body: bytes) -> AsyncIterator[bytes]:
    yield body


@pytest.mark.parametrize("more", [-1, 1, 5_000_000])
async def test_bucket_rejects_body_of_undeclared_size(
    deployment: WorkerHarness, storage: Storage, more: int
) -> None:
    async with claimed_host(deployment) as (host, dispatch_id, _):
        upload = await request_upload(deployment, host, dispatch_id)
        assert await put(upload["url"], BODY + b"x" * more if more > 0 else BODY[:more]) == 403
        assert await put(upload["url"], in_pieces(BODY + b"x" * 5000)) == 403  # No Content-Length.
        assert await storage.get_size(upload["key"]) is None

        assert await put(upload["url"], BODY) == 200

    assert await storage.get_size(upload["key"]) == len(BODY)
    await storage.discard([upload["key"]])


async def test_bytes_beyond_declared_length_are_not_stored(
    deployment: WorkerHarness, storage: Storage
) -> None:
    async with claimed_host(deployment) as (host, dispatch_id, _):
        upload = await request_upload(deployment, host, dispatch_id)
        await send_raw(upload["url"], b"", b"x" * 5000)
        assert await storage.get_size(upload["key"]) in {None, len(BODY)}
        chunked = b"1388\r\n" + b"x" * 5000 + b"\r\n0\r\n\r\n"
        await send_raw(upload["url"], b"Transfer-Encoding: chunked\r\n", chunked)
        assert await storage.get_size(upload["key"]) in {None, len(BODY)}
    await storage.discard([upload["key"]])


async def send_raw(url: str, more: bytes, body: bytes) -> None:
    """Send a PUT that declares 1,000 bytes regardless of the body. The server may disconnect."""
    at = urlsplit(url)
    reader, writer = await asyncio.open_connection(at.hostname, at.port)
    head = f"PUT {at.path}?{at.query} HTTP/1.1\r\nHost: {at.netloc}\r\nContent-Length: {len(BODY)}\r\n"
    writer.write(head.encode() + more + b"Connection: close\r\n\r\n" + body)
    try:
        await writer.drain()
        await reader.read()
    except ConnectionError:
        pass
    finally:
        writer.close()


async def test_result_with_undeclared_hash_is_not_staged(deployment: WorkerHarness, storage: Storage) -> None:
    async with claimed_host(deployment) as (host, dispatch_id, claimed):
        upload = await request_upload(deployment, host, dispatch_id)
        assert await put(upload["url"], BODY) == 200
        other = hashlib.sha256(b"other").hexdigest()
        object_ref = {"key": upload["key"], "size": len(BODY), "sha256": other}
        with pytest.raises(Invalid) as refused:
            await host.api.stage_results(
                {**package(host, dispatch_id, claimed).fields, "object": object_ref}, None
            )
    assert refused.value.code == "result.object"
    assert await deployment.pool.fetchval("SELECT count(*) FROM job_results") == 0
    await storage.discard([upload["key"]])


async def test_oversized_object_is_deleted(deployment: WorkerHarness, storage: Storage) -> None:
    """Simulates an object store that does not enforce the signed length."""
    async with claimed_host(deployment) as (host, dispatch_id, claimed):
        upload = await request_upload(deployment, host, dispatch_id)
        await storage.put(upload["key"], BODY + b"more")
        object_ref = {"key": upload["key"], "size": len(BODY), "sha256": hashlib.sha256(BODY).hexdigest()}
        with pytest.raises(Invalid):
            await host.api.stage_results(
                {**package(host, dispatch_id, claimed).fields, "object": object_ref}, None
            )
    assert await storage.get_size(upload["key"]) is None


async def test_missing_object_is_a_retryable_error(deployment: WorkerHarness) -> None:
    async with claimed_host(deployment) as (host, dispatch_id, claimed):
        upload = await request_upload(deployment, host, dispatch_id)
        object_ref = {"key": upload["key"], "size": len(BODY), "sha256": hashlib.sha256(BODY).hexdigest()}
        with pytest.raises(Unavailable) as missing:
            await host.api.stage_results(
                {**package(host, dispatch_id, claimed).fields, "object": object_ref}, None
            )
    assert missing.value.code == "result.object_missing"


async def test_repeated_upload_request_returns_same_key(deployment: WorkerHarness) -> None:
    async with claimed_host(deployment) as (host, dispatch_id, _):
        first = await request_upload(deployment, host, dispatch_id)
        again = await request_upload(deployment, host, dispatch_id)
        other = await request_upload(deployment, host, dispatch_id, BODY + b"y")
    assert first["key"] == again["key"] != other["key"]


async def test_unstaged_uploads_are_limited_by_count_and_size(
    deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "MAX_UNSTAGED_UPLOADS", 3)
    monkeypatch.setattr(staging, "MAX_UNSTAGED_BYTES", 2500)
    async with joined_host(deployment) as host, joined_host(deployment) as other_host:
        dispatch_id = await dispatch(deployment, await deployment.start_run(1))
        responses = [await request_upload(deployment, host, dispatch_id, b"%d" % n) for n in range(4)]
        of_size = [
            await request_upload(deployment, other_host, dispatch_id, BODY + b"%d" % n) for n in range(3)
        ]
    assert [item.get("code") for item in responses] == [None, None, None, "upload.too_many"]
    assert [item.get("code") for item in of_size] == [None, None, "upload.too_many"]


async def test_upload_counts_against_quota_until_staged(
    deployment: WorkerHarness, storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "MAX_UNSTAGED_UPLOADS", 1)
    async with claimed_host(deployment) as (host, dispatch_id, claimed):
        upload = await request_upload(deployment, host, dispatch_id)
        assert await put(upload["url"], BODY) == 200
        fields = package(host, dispatch_id, claimed).fields
        object_ref = {"key": upload["key"], "size": len(BODY), "sha256": hashlib.sha256(BODY).hexdigest()}
        unknown_jobs = [{**fields["members"][0], "job_id": str(uuid4())}]  # type: ignore[index]
        stale = await host.api.stage_results({**fields, "members": unknown_jobs, "object": object_ref}, None)
        full = await request_upload(deployment, host, dispatch_id, BODY + b"y")
        await stage(host, dispatch_id, upload, BODY, fields)
        free = await request_upload(deployment, host, dispatch_id, BODY + b"y")
    assert stale.accepted == ()
    assert (full.get("code"), "url" in free) == ("upload.too_many", True)
    await storage.discard([upload["key"]])


async def test_object_of_another_worker_is_neither_staged_nor_removed(
    deployment: WorkerHarness, storage: Storage
) -> None:
    async with (
        claimed_host(deployment) as (host, dispatch_id, claimed),
        joined_host(deployment) as other_host,
    ):
        upload = await request_upload(deployment, host, dispatch_id)
        assert await put(upload["url"], BODY) == 200
        object_ref = {"key": upload["key"], "size": 1, "sha256": hashlib.sha256(BODY).hexdigest()}
        fields = package(other_host, dispatch_id, claimed).fields
        with pytest.raises(Invalid) as refused:
            await other_host.api.stage_results({**fields, "object": object_ref}, None)
    assert refused.value.code == "result.object"
    assert await storage.get_size(upload["key"]) == len(BODY)
    await storage.discard([upload["key"]])


async def test_sweep_deletes_expired_unreferenced_uploads(
    deployment: WorkerHarness, settings: Settings, storage: Storage
) -> None:
    async with (
        claimed_host(deployment) as (host, dispatch_id, claimed),
        open_sweep_harness(settings, deployment.pool) as swept,
    ):
        left, staged, merged = [
            await request_upload(deployment, host, dispatch_id, BODY + b"%d" % n) for n in range(3)
        ]
        for upload, number in ((left, 0), (staged, 1), (merged, 2)):
            assert await put(upload["url"], BODY + b"%d" % number) == 200
        await stage(host, dispatch_id, staged, BODY + b"1", package(host, dispatch_id, claimed).fields)
        await deployment.pool.execute(
            "UPDATE uploads SET staged_at = now() WHERE object_key = $1", merged["key"]
        )
        assert (await swept.sweep(SweepPart.UPLOADS)).examined == 0

        await deployment.pool.execute("UPDATE uploads SET expires_at = expires_at - interval '1 hour'")
        report = await swept.sweep(SweepPart.UPLOADS)

    assert (report.examined, report.changed, report.failed) == (3, 3, 0)
    sizes = [await storage.get_size(upload["key"]) for upload in (left, staged, merged)]
    assert sizes == [None, len(BODY) + 1, None]
    await storage.discard([staged["key"]])


async def stage(
    host: JoinedWorker, dispatch_id: str, upload: dict[str, str], body: bytes, fields: dict[str, object]
) -> None:
    object_ref = {"key": upload["key"], "size": len(body), "sha256": hashlib.sha256(body).hexdigest()}
    response = await host.api.stage_results({**fields, "object": object_ref}, None)
    assert response.accepted
    assert UUID(dispatch_id)


def test_url_signature_covers_host_port_and_size() -> None:
    now, minute = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC), timedelta(minutes=1)

    def signature(endpoint: str, size_bytes: int = 10) -> str:
        signer = UploadSigner(endpoint, "key", "secret", "us-east-1")
        return signer.put_url("/bucket/a b", size_bytes, now, minute).rpartition("=")[2]

    assert signature("https://s3.test") == signature("https://s3.test:443")
    assert signature("https://s3.test") != signature("https://s3.test:9000")
    assert signature("https://s3.test") != signature("https://s3.test", 11)
    assert "/bucket/a%20b?" in UploadSigner("http://[::1]:9", "k", "s", "r").put_url(
        "/bucket/a b", 1, now, minute
    )
