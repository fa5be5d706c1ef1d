"""Event and notification streams: resumption, tenant isolation, slow clients and revoked keys."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from urllib.parse import urlsplit
from uuid import UUID, uuid4

import httpx2
import orjson
import pytest

from api.streaming import feed_hub, feed_stream, sse
from api.streaming.feed_hub import FeedHub
from runlane.db.connection import Pool
from runlane.maintenance import retention
from runlane.maintenance.model import Retention
from runlane.settings import Settings
from runlane.workspaces.api_keys import revoke_key
from tests.support.api_harness import ApiHarness, assert_problem, open_api, served
from tests.support.bus.inboxes import add_key, failed, notify, scan_failed, sequence_events
from tests.support.factories import insert_workspace
from tests.support.waiting import until

pytestmark = pytest.mark.integration

EVENTS = "/v1/events/stream"
NOTIFICATIONS = "/v1/notifications/stream"


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed_hub, "POLL_INTERVAL_S", 0.02)


@dataclass(slots=True)
class Reader:
    """An SSE client that records events. Like a browser, it reconnects with `last_id`."""

    url: str
    key: str
    seen: list[tuple[str, dict[str, object]]] = field(default_factory=list)
    last_id: str | None = None

    def ids(self) -> list[object]:
        return [data["id"] for name, data in self.seen if name not in {"ready", "resync"}]

    def names(self) -> list[str]:
        return [name for name, _ in self.seen]

    async def read(self) -> None:
        """Read until the stream ends."""
        headers = {"Authorization": f"Bearer {self.key}"}
        if self.last_id is not None:
            headers["Last-Event-ID"] = self.last_id
        async with (
            httpx2.AsyncClient(headers=headers, trust_env=False, timeout=60) as client,
            client.stream("GET", self.url) as response,
        ):
            assert response.headers["content-type"].startswith("text/event-stream")
            event = {"event": "", "data": ""}
            last_id = self.last_id
            async for line in response.aiter_lines():
                name, _, value = line.partition(": ")
                if name == "id":
                    last_id = value
                elif name in event:
                    event[name] = value
                elif not line:
                    self.last_id = last_id  # A browser ignores the id of an incomplete event.
                    if event["event"]:
                        self.seen.append((event["event"], orjson.loads(event["data"])))
                    event = {"event": "", "data": ""}


@asynccontextmanager
async def reading(reader: Reader) -> AsyncIterator[asyncio.Task[None]]:
    """Read in the background and disconnect on exit."""
    task = asyncio.create_task(reader.read())
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])


@asynccontextmanager
async def _held(hub: FeedHub) -> AsyncIterator[None]:
    """Suspend a hub's polling."""

    async def idle() -> None:
        await asyncio.Event().wait()

    following, hub._poller = hub._poller, asyncio.create_task(idle())
    assert following is not None
    following.cancel()
    await asyncio.wait([following])
    try:
        yield
    finally:
        hub._poller.cancel()
        hub._poller = asyncio.create_task(hub._poll())


@asynccontextmanager
async def idling(url: str, key: str) -> AsyncIterator[asyncio.StreamReader]:
    """Open an event stream without reading from it."""
    place = urlsplit(url)
    small = socket.socket()
    small.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    small.connect((place.hostname, place.port))
    slow, writer = await asyncio.open_connection(sock=small, limit=1_024)
    writer.write(f"GET {EVENTS} HTTP/1.1\r\nHost: api\r\nAuthorization: Bearer {key}\r\n\r\n".encode())
    try:
        yield slow
    finally:
        writer.transport.abort()


@pytest.mark.core
async def test_reconnect_to_another_replica_has_no_gaps_or_duplicates(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("api.streaming.feed_stream.CHUNK_SIZE", 100)
    monkeypatch.setattr("api.streaming.feed_hub.CHUNK_SIZE", 100)
    key = await add_key(pool, settings, workspace_id, "ann")
    offline = settings.model_copy(update={"temporal_address": "127.0.0.1:1"})
    sent = [failed(workspace_id) for _ in range(1_000)]
    async with (
        served(api.app) as one,
        open_api(offline, pool) as other_api,
        served(other_api.app) as other,
    ):
        reader = Reader(f"{one}{EVENTS}?type=job.*", key)
        async with reading(reader):
            await until(lambda: reader.names() == ["ready"])
            await sequence_events(pool, sent[:300])
            await until(lambda: len(reader.ids()) > 100)
        await sequence_events(pool, sent[300:600])
        reader.url = f"{other}{EVENTS}?type=job.*"
        async with reading(reader):
            await until(lambda: len(reader.ids()) > 400)
            await sequence_events(pool, sent[600:])
            await until(lambda: len(reader.ids()) >= 1_000)

    assert reader.ids() == [str(event.id) for event in sent]
    assert set(reader.names()) == {"ready", "event"}


@pytest.mark.parametrize("stream", [EVENTS, NOTIFICATIONS])
async def test_reconnect_to_a_lagging_replica_does_not_resync(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID, stream: str
) -> None:
    key = await add_key(pool, settings, workspace_id, "ann")
    offline = settings.model_copy(update={"temporal_address": "127.0.0.1:1"})
    sent = [scan_failed(workspace_id, uuid4()) for _ in range(9)]

    async def publish(start: int, end: int) -> None:
        await sequence_events(pool, sent[start:end])
        await notify(pool, sent[start:end])

    async with (
        served(api.app) as one,
        open_api(offline, pool) as other_api,
        served(other_api.app) as other,
    ):
        reader = Reader(f"{one}{stream}?type=target.*", key)
        slow = Reader(f"{other}{stream}?type=target.*", key)
        async with reading(slow), reading(reader):
            await until(lambda: reader.names() == slow.names() == ["ready"])
            hub = other_api.app.state.resources.events
            hub = hub if stream == EVENTS else other_api.app.state.resources.notifications
            async with _held(hub):
                await publish(0, 3)
                await until(lambda: len(reader.ids()) == 3)
                resumed = Reader(f"{other}{stream}?type=target.*", key, list(reader.seen), reader.last_id)
                async with reading(resumed):
                    await until(lambda: len(hub._subscribers) == 2)
                    await publish(3, 6)
            async with reading(resumed):
                await publish(6, 9)
                await until(lambda: len(slow.ids()) == len(resumed.ids()) == 9)

    assert set(resumed.names()) == {"ready", stream.split("/")[2].removesuffix("s")}
    assert resumed.ids() == slow.ids()


async def test_updated_digest_does_not_cause_a_resync(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    """The oldest remaining row is newer than the client's position, although nothing was pruned."""
    key = await add_key(pool, settings, workspace_id, "ann")
    run_id = uuid4()
    async with served(api.app) as url:
        reader = Reader(f"{url}{NOTIFICATIONS}", key)
        async with reading(reader):
            await until(lambda: reader.names() == ["ready"])
            await notify(pool, [scan_failed(workspace_id, run_id) for _ in range(25)])
            await until(lambda: len(reader.ids()) == 21)
        early = await pool.fetchval("SELECT min(seq) FROM notifications")
        await pool.execute("DELETE FROM notifications WHERE NOT is_digest")
        for _ in range(5):
            await notify(pool, [scan_failed(workspace_id, run_id)])
        reader.last_id = str(early)
        async with reading(reader):
            await until(lambda: len(reader.ids()) == 22)

    assert reader.names() == ["ready"] + ["notification"] * 22
    assert reader.seen[-1][1]["events"] == 10


async def test_only_clients_that_missed_pruned_items_resync(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    key = await add_key(pool, settings, workspace_id, "ann")
    await notify(pool, [scan_failed(workspace_id, uuid4()) for _ in range(6)])
    newest = await pool.fetchval("SELECT max(seq) FROM notifications")
    await pool.execute("UPDATE notifications SET updated_at = updated_at - interval '31 days'")
    async with pool.acquire() as conn:
        (rule,) = (
            entry for entry in retention.build_prune_rules(Retention()) if entry.table == "notifications"
        )
        assert await retention.prune_rows(conn, rule, 4) == 4
        assert await retention.prune_rows(conn, rule, 4) == 2

    async with served(api.app) as url:
        early, late = Reader(f"{url}{NOTIFICATIONS}", key), Reader(f"{url}{NOTIFICATIONS}", key)
        early.last_id, late.last_id = str(newest - 1), str(newest)
        async with reading(early), reading(late):
            await until(lambda: early.names() == ["resync"])
            await notify(pool, [scan_failed(workspace_id, uuid4())])
            await until(lambda: len(early.ids()) == len(late.ids()) == 1)

    assert late.names() == ["notification"]


@pytest.mark.core
async def test_notifications_reach_their_recipient_and_nobody_else(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    theirs = await insert_workspace(pool, "theirs")
    keys = [await add_key(pool, settings, workspace_id, name) for name in ("ann", "ben")]
    keys.append(await add_key(pool, settings, theirs, "ann"))
    run_id = uuid4()
    async with served(api.app) as url:
        ann, ben, other = (Reader(f"{url}{NOTIFICATIONS}", key) for key in keys)
        events = Reader(f"{url}{EVENTS}?min_severity=medium", keys[2])
        async with reading(ann), reading(ben), reading(other), reading(events):
            await until(lambda: all(reader.seen for reader in (ann, ben, other, events)))
            await notify(pool, [scan_failed(workspace_id, run_id) for _ in range(30)])
            await sequence_events(pool, [scan_failed(workspace_id)])
            await until(lambda: len(ann.ids()) == len(ben.ids()) == 21)
            await notify(pool, [scan_failed(workspace_id, run_id)])
            await until(lambda: len(ann.ids()) == 22)
            await notify(pool, [scan_failed(theirs)])
            await sequence_events(pool, [scan_failed(theirs)])
            await until(lambda: other.ids() and events.ids())

    assert not set(ann.ids()) & set(ben.ids())
    assert ann.ids()[-1] == ann.ids()[-2]  # the digest has grown
    assert ann.seen[-1][1]["events"] == 11
    assert ann.seen[-1][1]["text"] == "Scan of one or more targets is incomplete (and 10 more)"
    assert (len(other.ids()), len(events.ids())) == (1, 1)


@pytest.mark.slow
async def test_stalled_client_is_disconnected_without_delaying_others(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed_hub, "MAX_BACKLOG", 300)
    monkeypatch.setattr(sse, "SEND_TIMEOUT_S", 0.5)
    key = await add_key(pool, settings, workspace_id, "ann")
    hub = api.app.state.resources.events
    sent = [failed(workspace_id, reason="long enough " * 160) for _ in range(3_000)]
    async with served(api.app) as url, idling(url, key) as slow:
        quick = Reader(f"{url}{EVENTS}?type=job.*", key)
        async with reading(quick):
            await until(lambda: quick.seen and len(hub._subscribers) == 2)
            for start in range(0, len(sent), 100):
                await sequence_events(pool, sent[start : start + 100])
                await until(lambda start=start: len(quick.ids()) >= start)  # type: ignore[misc]  # bound now
            await until(lambda: len(quick.ids()) == len(sent))
            await until(lambda: len(hub._subscribers) == 1)
        text = b""
        while b"event: resync" not in text[-4_000:]:
            piece = await slow.read(65_536)
            assert piece
            text += piece


async def test_stream_ends_when_its_key_is_revoked(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed_stream, "IDLE_INTERVAL_S", 0.05)
    monkeypatch.setattr("api.streaming.sse.CREDENTIAL_CHECK_INTERVAL_S", 0)
    key = await add_key(pool, settings, workspace_id, "ann")
    async with served(api.app) as url:
        reader = Reader(f"{url}{NOTIFICATIONS}", key)
        async with reading(reader) as task:
            await until(lambda: reader.seen)
            assert not task.done()
            async with pool.acquire() as conn, conn.transaction():
                await revoke_key(conn, await conn.fetchval("SELECT id FROM api_keys"))
            await until(task.done)
            task.result()


@pytest.mark.parametrize("last_id", ["nonsense", "-1", "999999", "1"])
async def test_invalid_or_expired_id_resyncs_and_continues(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID, last_id: str
) -> None:
    key = await add_key(pool, settings, workspace_id, "ann")
    await sequence_events(pool, [failed(workspace_id) for _ in range(20)])
    await pool.execute("UPDATE bus_state SET pruned_seq = 10")
    sent = [failed(workspace_id) for _ in range(3)]
    async with served(api.app) as url:
        reader = Reader(f"{url}{EVENTS}", key, last_id=last_id)
        async with reading(reader):
            await until(lambda: reader.seen)
            await sequence_events(pool, sent)
            await until(lambda: len(reader.ids()) == 3)

    assert reader.names() == ["resync", "event", "event", "event"]
    assert reader.ids() == [str(event.id) for event in sent]


async def test_keep_alive_advances_the_last_event_id(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed_stream, "PING_INTERVAL_S", 0.05)
    theirs = await insert_workspace(pool, "theirs")
    key = await add_key(pool, settings, workspace_id, "ann")
    async with served(api.app) as url:
        reader = Reader(f"{url}{EVENTS}?type=job.*", key)
        async with reading(reader):
            await until(lambda: reader.seen)
            await sequence_events(pool, [failed(theirs) for _ in range(50)])
            newest = await pool.fetchval("SELECT last_seq FROM bus_state")
            await until(lambda: reader.last_id == str(newest))

    assert reader.ids() == []


async def test_stream_limit_and_permissions_are_enforced(
    api: ApiHarness, settings: Settings, pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed_hub, "MAX_PER_WORKSPACE", 1)
    key = await add_key(pool, settings, workspace_id, "ann")
    jobs = await add_key(pool, settings, workspace_id, "jobs", ["jobs:read"])
    async with served(api.app) as url, api.client(key) as http, api.client(jobs) as outsider:
        reader = Reader(f"{url}{EVENTS}", key)
        async with reading(reader):
            await until(lambda: reader.seen)
            assert_problem(await http.get(EVENTS), 409, "stream.too_many")
            for path in (EVENTS, NOTIFICATIONS):
                assert_problem(await outsider.get(path), 403, "key.permission")
        hub = api.app.state.resources.events
        await until(lambda: not hub._subscribers)
        assert hub._poller is None
