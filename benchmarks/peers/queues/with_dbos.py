"""DBOS with synchronous workflows, fast polling and many enqueues per transaction.

The writes are in the workflow's body. The documented place is a step, which is slower because DBOS
checkpoints it. A restarted worker keeps its executor ID, which DBOS needs in order to recover its workflows.
"""

import asyncio
import re
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import batched
from typing import Final

import sqlalchemy
from dbos import DBOS, DBOSClient
from psycopg_pool import ConnectionPool

from benchmarks.peers.queues import application, task_log
from benchmarks.peers.queues.application import Job, database_url, get_slots, main, report_ready

ENQUEUE_BATCH: Final = 250
CONCURRENCY: Final = 50
THREADS: Final = 16
POLL_S: Final = 0.02
WAIT_POLL_S: Final = 0.1
NAME: Final = "bench"
WAIT: Final = "wait"
"""The name of the async workflow that waits in its only step, and of its queue."""

_IS_IDLE: Final = """
SELECT NOT EXISTS (SELECT FROM dbos.workflow_status WHERE status = 'ENQUEUED')
  AND NOT EXISTS (SELECT FROM dbos.workflow_status WHERE status = 'PENDING')
"""


class Producer:
    def __init__(self) -> None:
        self._engine = sqlalchemy.create_engine(database_url().replace("://", "+psycopg://", 1))
        self._client = DBOSClient(system_database_engine=self._engine)

    async def enqueue(self, jobs: list[Job]) -> None:
        options = {"workflow_name": "job", "queue_name": NAME, "app_version": NAME}
        if jobs and jobs[0]["action"] == WAIT:
            options |= {"workflow_name": WAIT, "queue_name": WAIT}
        for batch in batched(jobs, ENQUEUE_BATCH, strict=False):
            with self._engine.begin() as conn:
                for job in batch:
                    self._client.enqueue_in_transaction(conn, options, job)

    async def is_idle(self) -> bool:
        with self._engine.connect() as conn:
            return bool(conn.exec_driver_sql(_IS_IDLE).scalar())


async def open_producer() -> Producer:
    await asyncio.to_thread(DBOS.migrate, database_url())
    return Producer()


def _launch(name: str) -> None:
    options = {"autocommit": True}
    pool = ConnectionPool(database_url(), min_size=1, max_size=THREADS, kwargs=options, open=True)
    write, record_start = (
        re.sub(r"\$(\d)", r"%(\1)s", statement) for statement in (application.WRITE, application.RECORD_START)
    )

    step = DBOS.step(name="step")(lambda: None)
    run = DBOS.workflow(name="run")(lambda _: [step() for _ in range(application.RUN_STEPS)])

    def handle(job: Job) -> None:
        if job["action"] == "chain":
            for _ in range(application.CHAIN_STEPS):
                step()
        elif job["action"] == "runs":  # In new threads, they are not children of this workflow.
            with ThreadPoolExecutor(application.RUNS_AT_ONCE) as threads:
                list(threads.map(run, range(job["number"])))
        elif job["action"] == "write":
            with pool.connection() as conn:
                conn.execute(write, {"1": job["number"]})
        elif job["action"] != "empty":
            arguments = {"1": job["number"], "2": job["sent_at"], "3": time.time()}
            with pool.connection() as conn:
                (is_first,) = conn.execute(record_start, arguments).fetchone()
            if is_first and job["action"] == "hold":
                time.sleep(application.HOLD_S)

    wait_step = DBOS.step(name="wait_step")(task_log.wait)

    async def wait(_job: Job) -> None:
        await wait_step()

    DBOS.workflow(name="job")(handle)
    DBOS.workflow(name=WAIT)(wait)
    DBOS(
        config={
            "name": NAME,
            "system_database_url": database_url(),
            "application_version": NAME,
            "executor_id": name,
            "max_executor_threads": THREADS,
            "log_level": "WARNING",
        }
    )
    DBOS.launch()
    DBOS.register_queue(NAME, worker_concurrency=CONCURRENCY, polling_interval_sec=POLL_S)
    if slots := get_slots():
        DBOS.register_queue(WAIT, worker_concurrency=slots, polling_interval_sec=WAIT_POLL_S)


async def work(name: str) -> None:
    await asyncio.to_thread(_launch, name)
    report_ready()
    await asyncio.Event().wait()


if __name__ == "__main__":
    main(open_producer, work)
