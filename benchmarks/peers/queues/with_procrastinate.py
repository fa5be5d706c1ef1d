"""procrastinate with asynchronous tasks, uvloop, batch deferral and its recipe for retrying stalled jobs."""

import logging
from typing import Any, Final

import asyncpg
from procrastinate import App, PsycopgConnector

from benchmarks.peers.queues.application import Job, database_url, main, open_handler, report_ready

ENQUEUE_BATCH: Final = 1_000
CONCURRENCY: Final = 20
RECOVERY_SCHEDULE: Final = "* * * * * */5"
"""Every five seconds. The documentation's example runs every ten minutes."""

_IS_IDLE: Final = """
SELECT NOT EXISTS (SELECT FROM procrastinate_jobs WHERE status = 'todo' AND task_name = 'job')
  AND NOT EXISTS (SELECT FROM procrastinate_jobs WHERE status = 'doing' AND task_name = 'job')
"""


async def open_app() -> Any:
    logging.getLogger("procrastinate").setLevel(logging.ERROR)  # It warns about an app in `__main__`.
    app = App(connector=PsycopgConnector(conninfo=database_url(), min_size=1, max_size=CONCURRENCY))
    await app.open_async()
    return app


class Producer:
    def __init__(self, app: Any, conn: asyncpg.Connection[asyncpg.Record]) -> None:
        self._task = app.configure_task("job")
        self._conn = conn

    async def enqueue(self, jobs: list[Job]) -> None:
        for offset in range(0, len(jobs), ENQUEUE_BATCH):
            await self._task.batch_defer_async(*({"job": j} for j in jobs[offset : offset + ENQUEUE_BATCH]))
            if offset == 0 and len(jobs) > ENQUEUE_BATCH:
                await self._conn.execute("ANALYZE procrastinate_jobs")

    async def is_idle(self) -> bool:
        return bool(await self._conn.fetchval(_IS_IDLE))


async def open_producer() -> Producer:
    app, conn = await open_app(), await asyncpg.connect(database_url())
    if await conn.fetchval("SELECT to_regclass('procrastinate_jobs')") is None:
        await app.schema_manager.apply_schema_async()
    return Producer(app, conn)


async def work(name: str) -> None:
    app = await open_app()

    async def retry_stalled_jobs(timestamp: int) -> None:
        for job in await app.job_manager.get_stalled_jobs():
            await app.job_manager.retry_job(job)

    app.task(name="job")(await open_handler())
    app.periodic(cron=RECOVERY_SCHEDULE)(app.task(name="retry_stalled_jobs")(retry_stalled_jobs))
    report_ready()
    await app.run_worker_async(name=name, concurrency=CONCURRENCY)


if __name__ == "__main__":
    main(open_producer, work)
