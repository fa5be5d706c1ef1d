"""An outbox relay and a deduplicating consumer for the compared queues, which have neither.

Both work in large batches. Run them as `relay` and `consumer`.
"""

import asyncio
import os
import sys
from typing import Any, Final

import asyncpg
import orjson
import uvloop
from redis.asyncio import Redis

from benchmarks.peers.queues.application import REDIS_VARIABLE, database_url, report_ready

STREAM: Final = "events"
GROUP: Final = "consumer"
BATCH: Final = 1_000
IDLE_POLL_S: Final = 0.05

_TAKE: Final = """
DELETE FROM outbox WHERE id = ANY(ARRAY(SELECT id FROM outbox ORDER BY id LIMIT $1)) RETURNING event::text
"""

_CONSUME: Final = """
WITH new AS (INSERT INTO inbox SELECT unnest($1::text[])::uuid ON CONFLICT DO NOTHING RETURNING 1)
UPDATE consumed SET events = events + (SELECT count(*) FROM new)
"""


async def relay(conn: asyncpg.Connection[asyncpg.Record], redis: Redis) -> None:
    """Publish each event at least once: its row is deleted only if Redis has accepted it."""
    await conn.execute("SET enable_seqscan = off")  # The outbox starts empty and has no statistics.
    report_ready()
    while True:
        async with conn.transaction(), redis.pipeline(transaction=False) as pipeline:
            rows = await conn.fetch(_TAKE, BATCH)
            for (event,) in rows:
                pipeline.xadd(STREAM, {"event": event})
            await pipeline.execute()
        if len(rows) < BATCH:
            await asyncio.sleep(IDLE_POLL_S)


async def consume(conn: asyncpg.Connection[asyncpg.Record], redis: Redis) -> None:
    """Count each event exactly once."""
    await redis.flushdb()
    await redis.xgroup_create(STREAM, GROUP, mkstream=True)
    report_ready()
    while True:
        reply: Any = await redis.xreadgroup(GROUP, GROUP, {STREAM: ">"}, count=BATCH, block=1_000)
        for _, entries in reply:
            await conn.execute(_CONSUME, [orjson.loads(fields[b"event"])["id"] for _, fields in entries])
            await redis.xack(STREAM, GROUP, *(entry_id for entry_id, _ in entries))


async def _main(role: str) -> None:
    conn, redis = (
        await asyncpg.connect(database_url()),
        Redis.from_url(os.environ[REDIS_VARIABLE], protocol=2),
    )
    await {"relay": relay, "consumer": consume}[role](conn, redis)


if __name__ == "__main__":
    uvloop.run(_main(sys.argv[1]))
