"""pgqueuer with asyncpg, uvloop, bulk enqueueing and large batches, as its performance guide advises."""

from datetime import timedelta
from typing import Any, Final

import asyncpg
import orjson
from pgqueuer import AsyncpgDriver, Queries, QueueManager

from benchmarks.peers.queues.application import Job, database_url, main, open_handler, report_ready

ENQUEUE_BATCH: Final = 1_000
DEQUEUE_BATCH: Final = 500
DEQUEUE_TIMEOUT: Final = timedelta(seconds=1)
"""How often an idle worker looks for abandoned jobs. The default is 30 s."""


class Producer:
    def __init__(self, conn: asyncpg.Connection[asyncpg.Record]) -> None:
        self._conn = conn
        self.queries = Queries(AsyncpgDriver(conn))

    async def enqueue(self, jobs: list[Job]) -> None:
        for offset in range(0, len(jobs), ENQUEUE_BATCH):
            payloads = [orjson.dumps(job) for job in jobs[offset : offset + ENQUEUE_BATCH]]
            await self.queries.enqueue(["job"] * len(payloads), payloads, [0] * len(payloads))
            if offset == 0 and len(jobs) > ENQUEUE_BATCH:
                await self._conn.execute("ANALYZE pgqueuer")

    async def is_idle(self) -> bool:
        return await self._conn.fetchval("SELECT max(id) FROM pgqueuer") is None


async def open_producer() -> Producer:
    conn = await asyncpg.connect(database_url())
    producer = Producer(conn)
    if await conn.fetchval("SELECT to_regclass('pgqueuer')") is None:
        await producer.queries.install()
    return producer


async def work(_name: str) -> None:
    manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(database_url()))))
    handle = await open_handler()

    async def run_job(job: Any) -> None:
        await handle(orjson.loads(job.payload))

    manager.entrypoint("job")(run_job)
    report_ready()
    await manager.run(
        DEQUEUE_TIMEOUT,
        batch_size=DEQUEUE_BATCH,
        max_concurrent_tasks=2 * DEQUEUE_BATCH,
        # Off, because a turn that lasts long enough would aggregate the log of all earlier turns.
        log_aggregation_interval=timedelta(0),
    )


if __name__ == "__main__":
    main(open_producer, work)
