"""The application that all compared queues run, and the command line of their processes.

This package runs in the peers' own environment and must not import Runlane. A process prints a line when it
is ready. A producer then reads one JSON request per line and prints a line when it has carried it out.
"""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, TypedDict

import asyncpg
import orjson
import uvloop

from benchmarks.waiting import wait_until

DATABASE_VARIABLE: Final = "PEER_DATABASE_URL"
REDIS_VARIABLE: Final = "PEER_REDIS_URL"
TEMPORAL_VARIABLE: Final = "PEER_TEMPORAL_ADDRESS"
SLOTS_VARIABLE: Final = "PEER_SLOTS"
"""How many waiting tasks a worker may have in progress. Only the parts that need many set it."""

EVENTS_PER_JOB: Final = 4
"""A job of the Runlane registry records five."""
POOL_SIZE: Final = 10
HOLD_S: Final = 600
CHAIN_STEPS: Final = 20
RUN_STEPS: Final = 3
RUNS_AT_ONCE: Final = 16

SCHEMA: Final = """
CREATE TABLE results (job bigint PRIMARY KEY, body jsonb NOT NULL);
CREATE TABLE assets (name text PRIMARY KEY, last_seen_at timestamptz NOT NULL DEFAULT now());
CREATE TABLE attempts (job bigint, number int, outcome text, ended_at timestamptz, PRIMARY KEY (job, number));
CREATE TABLE outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, event jsonb NOT NULL);
CREATE TABLE inbox (event_id uuid PRIMARY KEY);
CREATE TABLE consumed AS SELECT 0::bigint AS events;
CREATE TABLE starts (job bigint NOT NULL, sent_at float8 NOT NULL, started_at float8 NOT NULL);
"""

WRITE: Final = """
WITH job AS (SELECT $1::bigint AS id),
result AS (INSERT INTO results SELECT id, jsonb_build_object('job', id, 'output', repeat('x', 280)) FROM job),
asset AS (
  INSERT INTO assets (name) SELECT 'bench-' || id || '.lab.test' FROM job
  ON CONFLICT (name) DO UPDATE SET last_seen_at = now()
),
attempt AS (INSERT INTO attempts SELECT id, 1, 'completed', now() FROM job)
INSERT INTO outbox (event)
SELECT jsonb_build_object('id', uuidv7(), 'type', type, 'subject', 'job/' || id, 'time', now(),
                          'data', jsonb_build_object('job', id, 'tool', 'noop', 'attempt', 1))
FROM job, unnest(ARRAY['job.created', 'job.dispatched', 'job.started', 'job.completed']) AS type
"""
"""All writes of a job in one statement, which is the cheapest form of one transaction per job."""

RECORD_START: Final = """
INSERT INTO starts VALUES ($1, $2, $3) RETURNING NOT EXISTS (SELECT FROM starts WHERE job = $1)
"""
"""Returns whether this is the job's first start."""


class Job(TypedDict):
    """`action` is `empty`, `write`, `record` (the start time) or `hold` (record it, and hang once).

    DBOS and Temporal also have `chain`, a workflow of `CHAIN_STEPS` empty steps, and `runs`, which is
    `number` workflows of `RUN_STEPS` empty steps, `RUNS_AT_ONCE` at a time. Temporal also has `local_runs`,
    whose steps are local activities, and an action for each of `steady_loads.LOADS`, with `number` runs.
    Both have `wait`, which is `task_log.wait`.
    """

    action: str
    number: int
    sent_at: float


class Producer(Protocol):
    async def enqueue(self, jobs: list[Job]) -> None:
        """Enqueue jobs in the fastest way that the queue offers."""

    async def is_idle(self) -> bool:
        """Return whether the queue has recorded the end of every job."""


def database_url() -> str:
    return os.environ[DATABASE_VARIABLE]


def get_slots() -> int | None:
    return int(os.environ[SLOTS_VARIABLE]) if SLOTS_VARIABLE in os.environ else None


def report_ready() -> None:
    print(flush=True)


async def open_handler(url: str = "") -> Callable[[Job], Awaitable[None]]:
    """Return the job handler of the asynchronous queues."""

    async def skip_reset(_: object) -> None:
        """Saves the statement with which asyncpg resets each released connection."""

    pool = await asyncpg.create_pool(url or database_url(), min_size=1, max_size=POOL_SIZE, reset=skip_reset)

    async def handle(job: Job) -> None:
        if job["action"] == "write":
            await pool.execute(WRITE, job["number"])
        elif job["action"] != "empty":
            is_first = await pool.fetchval(RECORD_START, job["number"], job["sent_at"], time.time())
            if is_first and job["action"] == "hold":
                await asyncio.sleep(HOLD_S)

    return handle


def main(open_producer: Callable[[], Awaitable[Producer]], work: Callable[[str], Awaitable[None]]) -> None:
    """Run `producer`, which also installs the queue's schema if necessary, or `worker NAME`."""

    async def run() -> None:
        await (work(sys.argv[2]) if sys.argv[1] == "worker" else _produce(await open_producer()))

    uvloop.run(run())


async def _produce(producer: Producer) -> None:
    report_ready()
    while line := await asyncio.to_thread(sys.stdin.readline):
        request, began = orjson.loads(line), time.perf_counter()
        action, now = request["action"], time.time()
        await producer.enqueue([Job(action=action, number=n, sent_at=now) for n in range(*request["range"])])
        if action in ("empty", "write", "wait", "chain", "runs"):
            await wait_until(producer.is_idle, began)
        report_ready()
