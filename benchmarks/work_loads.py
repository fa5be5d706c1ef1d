"""Work queue loads, enqueued over HTTP and processed by a worker with default settings."""

import asyncio
import gc
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final
from uuid import UUID

import aiohttp

from benchmarks.cost import is_drained
from benchmarks.installation import announce
from benchmarks.work_kinds import NOOP
from runlane.cli.platform import Platform
from runlane.db.connection import Pool
from runlane.work.enqueue import MAX_ITEMS_PER_REQUEST
from runlane.work.states import RUNNABLE_WORK, RUNNING_WORK
from tests.support.waiting import until

ITEMS: Final = 5_000
BARE_ITEMS: Final = 1_000
PACE_PER_S: Final = 50
PACED_ITEMS: Final = 1_000

_HEAD_START_S: Final = 1.5
"""Bulk items are delayed so that enqueueing and processing are measured separately."""

_READS: Final = 5
_POLL_S: Final = 0.25
TIMEOUT_S: Final = 900.0

_IS_BUSY: Final = f"""
SELECT EXISTS (SELECT FROM work_items w WHERE {RUNNABLE_WORK})
  OR EXISTS (SELECT FROM work_items w WHERE {RUNNING_WORK})
"""  # noqa: S608  # Interpolates only constants.

_DONE_PER_S: Final = """
SELECT count(*) / extract(epoch FROM max(ended_at) - min(claimed_at))::float8 FROM work_attempts
WHERE item_id = ANY($1::uuid[]) AND outcome = 'done' HAVING count(*) = cardinality($1)
"""

_WAITS: Final = """
SELECT array_agg((usage ->> 'waited_ms')::float8) FROM work_item_details WHERE item_id = ANY($1::uuid[])
"""

# No worker handles this kind.
_BARE_FILL: Final = """
INSERT INTO work_items (workspace_id, kind, lane, status, priority)
SELECT $1, 'bare', 'bare', 'runnable', 0 FROM generate_series(1, $2::int)
"""

_BARE_CLAIM: Final = f"""
UPDATE work_items SET status = 'running', attempt = 1, lease_token = gen_random_uuid(), worker = 'bare',
  lease_expires_at = clock_timestamp() + interval '300 s'
WHERE workspace_id = $1 AND id = (
  SELECT id FROM work_items w WHERE {RUNNABLE_WORK} AND lane = 'bare' AND priority = 0 AND workspace_id = $1
  ORDER BY run_after, id LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED)
RETURNING id
"""  # noqa: S608  # Interpolates only constants.

_BARE_COMPLETE: Final = """
UPDATE work_items SET status = 'done', ended_at = clock_timestamp(), lease_expires_at = NULL
WHERE workspace_id = $1 AND id = $2
"""

# Unlike `growth.NTH_ID`, these ids have a given prefix, so that two statements can generate the same ones.
_ARCHIVED_ID: Final = "($2 || lpad(to_hex(n), 12, '0'))::uuid"

_FILL_TABLES: Final = {
    "work_items": f"""
INSERT INTO work_items (workspace_id, id, kind, lane, status, priority, key, body_hash, source, attempt,
                        ended_at, archived_at)
SELECT $1, {_ARCHIVED_ID}, '{NOOP.name}', 'general', 'done', 5, 'old/' || 10000000 + n, sha256(''),
  'doc/' || n / 10, 1, now(), now()
FROM generate_series(1, $3::int) AS n
""",  # noqa: S608  # Interpolates only constants.
    "work_item_archive": f"""
INSERT INTO work_item_archive (workspace_id, item_id, details, attempts)
SELECT $1, {_ARCHIVED_ID}, (SELECT to_jsonb(d) FROM work_item_details d LIMIT 1),
  (SELECT jsonb_build_array(a) FROM work_attempts a LIMIT 1)
FROM generate_series(1, $3::int) AS n
""",  # noqa: S608  # Interpolates only constants.
}


@dataclass(frozen=True, slots=True)
class Round:
    """Items per second: enqueued in bulk, and processed by the worker."""

    enqueued: float
    processed: float


@dataclass(frozen=True, slots=True)
class LoadGenerator:
    """A load generator for one platform."""

    http: aiohttp.ClientSession
    pool: Pool
    workspace_id: UUID

    async def round(self, count: int = ITEMS) -> Round:
        """Enqueue and process `count` items, a multiple of `MAX_ITEMS_PER_REQUEST`."""
        items = [{"kind": NOOP.name, "delay_s": _HEAD_START_S}] * MAX_ITEMS_PER_REQUEST
        ids: list[UUID] = []
        with _gc_disabled():
            began = time.perf_counter()
            for _ in range(count // MAX_ITEMS_PER_REQUEST):
                ids += await self._enqueue(items)
            enqueued = count / (time.perf_counter() - began)
        await self._wait_until_idle()
        processed = await self.pool.fetchval(_DONE_PER_S, ids)
        announce(f"{count:,} items: {enqueued:,.0f}/s enqueued, {processed or 0:,.0f}/s processed")
        assert processed, "Some items did not complete."
        return Round(enqueued, processed)

    async def waits_ms(self, items: int = PACED_ITEMS) -> list[float]:
        """Return request-to-handler latencies under an open-loop load."""

        async def enqueue_one(index: int) -> UUID:
            await asyncio.sleep(index / PACE_PER_S)
            (item_id,) = await self._enqueue([{"kind": NOOP.name, "payload": {"requested_at": time.time()}}])
            return item_id

        with _gc_disabled():
            ids = await asyncio.gather(*map(enqueue_one, range(items)))
        await self._wait_until_idle()
        waits: list[float] = await self.pool.fetchval(_WAITS, ids)
        return waits

    async def reads_ms(self, *paths: str) -> list[float]:
        """Return each path's median response time while the worker is saturated."""
        for _ in range(ITEMS // MAX_ITEMS_PER_REQUEST):
            await self._enqueue([{"kind": NOOP.name}] * MAX_ITEMS_PER_REQUEST)
        return [statistics.median([await self._read_ms(path) for _ in range(_READS)]) for path in paths]

    async def _enqueue(self, items: list[dict[str, object]]) -> list[UUID]:
        async with self.http.post("/v1/work-items", json={"items": items}) as response:
            return [UUID(item["id"]) for item in (await response.json())["items"]]

    async def _read_ms(self, path: str) -> float:
        began = time.perf_counter()
        async with self.http.get(path) as response:
            await response.read()
        return 1000 * (time.perf_counter() - began)

    async def _wait_until_idle(self) -> None:
        """Wait until all items are done and the lanes have consumed their events."""

        async def is_idle() -> bool:
            return not await self.pool.fetchval(_IS_BUSY) and await is_drained(self.pool)

        await until(is_idle, TIMEOUT_S, _POLL_S)

    async def bare_per_s(self) -> float:
        """Measure the baseline: two commits per item, without history, events or a handler."""
        async with self.pool.acquire() as conn:
            await conn.execute(_BARE_FILL, self.workspace_id, BARE_ITEMS)
            # Stale statistics must not make the baseline slow.
            await conn.execute("SET enable_seqscan = off; SET enable_sort = off")
            began = time.perf_counter()
            while item_id := await conn.fetchval(_BARE_CLAIM, self.workspace_id):
                await conn.execute(_BARE_COMPLETE, self.workspace_id, item_id)
            return BARE_ITEMS / (time.perf_counter() - began)


def open_session(platform: Platform) -> aiohttp.ClientSession:
    """Create an API client that takes little CPU time from the servers, which share its machine.

    Its timeout is long, so that a slow response is measured instead of ending the benchmark.
    """
    return aiohttp.ClientSession(
        platform.profile.api_url,
        headers={"Authorization": f"Bearer {platform.profile.api_key}"},
        # The API closes idle connections after five seconds, which could race with a request.
        connector=aiohttp.TCPConnector(keepalive_timeout=2),
        timeout=aiohttp.ClientTimeout(TIMEOUT_S),
        raise_for_status=True,
    )


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """A full collection pauses this client for 200 ms or more, which would count against the server."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


async def fill_archive(admin: Pool, workspace_id: UUID, items: int) -> None:
    """Insert archived items of realistic size and vacuum them. `admin` is a superuser's pool of two."""
    id_prefix = await admin.fetchval("SELECT left(uuidv7()::text, 24)")

    # One writer per table is fastest, because PostgreSQL then appends to the indexes without searching them.
    async def fill(table: str) -> None:
        async with admin.acquire() as conn, conn.transaction():
            await conn.execute("SET LOCAL session_replication_role = replica")  # Skips foreign key checks.
            await conn.execute(_FILL_TABLES[table], workspace_id, id_prefix, items, timeout=TIMEOUT_S)

    await asyncio.gather(*map(fill, _FILL_TABLES))
    await asyncio.gather(*(admin.execute(f"VACUUM ANALYZE {t}", timeout=TIMEOUT_S) for t in _FILL_TABLES))
