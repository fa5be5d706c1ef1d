"""A handler's rows, follow-ups, events and completion are committed together, exactly once."""

from datetime import timedelta

import asyncpg
import pytest

from runlane.core.errors import NotFound
from runlane.db.connection import Pool
from runlane.work.functions import CallContext, CommitContext, WorkerFunctions
from runlane.work.kinds import AttemptLimits
from runlane.work.model import new_item
from runlane.work.runner.committer import Committer
from runlane.work.runner.in_flight import InFlightItem
from runlane_sdk import TransientError
from runlane_sdk._transport.protocol import SuccessMessage, WriteSpec
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.databases import Database
from tests.support.paths import ROOT
from tests.support.work import atomic_handlers
from tests.support.work.atomic_handlers import COPY, LOAD, SAVE, Copy, Document
from tests.support.work.work_queue_harness import QueueHarness, another_workspace, item
from tests.support.work.work_runner_harness import drain_queue

pytestmark = pytest.mark.integration

ALL_BYTES = bytes(range(256))
COPIES_IN_16_MIB = 65_536


@pytest.fixture
async def queue(pool: Pool, database: Database) -> QueueHarness:
    owner = await asyncpg.connect(database.owner)
    await owner.execute("CREATE TABLE copies (name text, body bytea); GRANT ALL ON copies TO PUBLIC")
    await owner.close()
    return await another_workspace(pool)


@pytest.fixture
def functions(monkeypatch: pytest.MonkeyPatch) -> WorkerFunctions:
    monkeypatch.setattr("runlane.work.registry.BUILT_IN_MODULES", (atomic_handlers.__name__,))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    conflicts = [asyncpg.DeadlockDetectedError("deadlock detected")]

    async def load(call: CallContext, args: Copy) -> Document:
        if args.name == "missing":
            raise NotFound("There is no such document.")
        if args.name == "disconnected":
            async with call.pool.acquire() as conn, conn.transaction():
                await conn.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        if args.name == "busy":
            raise TransientError("Try later.", delay=timedelta(minutes=30))
        return Document(args.name, ALL_BYTES * (COPIES_IN_16_MIB if args.name == "large" else 1))

    async def save(tx: CommitContext, document: Document) -> None:
        await tx.conn.execute("INSERT INTO copies VALUES ($1, $2)", document.name, document.body)
        if not document.name.endswith("+"):
            tx.follow_up(COPY, Copy(name=f"{document.name}+"))
        if document.name == "writer_raises":
            raise ValueError("raised after the insert")
        if document.name == "conflict" and conflicts:
            raise conflicts.pop()

    functions = WorkerFunctions()
    functions.add_function(LOAD, load)
    functions.add_writer(SAVE, save)
    return functions


async def test_only_successful_attempts_have_effects(queue: QueueHarness, functions: WorkerFunctions) -> None:
    expected = {
        "large": "done",
        "conflict": "done",
        "missing": "failed",
        "handler_raises": "failed",
        "writer_raises": "failed",
        "disconnected": "retried",
        "busy": "retried",
    }
    ids = await queue.add(*(new_item(COPY, Copy(name=name)) for name in expected))

    await drain_queue(queue.pool, functions)

    assert [await queue.events(item_id) for item_id in ids] == [[event] for event in expected.values()]
    rows = await queue.pool.fetch("SELECT * FROM copies ORDER BY name")
    assert [row["name"] for row in rows] == ["conflict", "conflict+", "large", "large+"]
    assert rows[2]["body"] == ALL_BYTES[::-1] * COPIES_IN_16_MIB
    busy = await queue.row(ids[-1])
    assert busy["run_after"] - busy["created_at"] >= timedelta(minutes=30)


@pytest.mark.parametrize(("claim", "rows"), [("valid", 1), ("cancelled", 0), ("superseded", 0)])
async def test_repeated_commit_writes_once_and_only_under_a_valid_claim(
    queue: QueueHarness, functions: WorkerFunctions, claim: str, rows: int
) -> None:
    await queue.add(item())
    (claimed,) = await queue.claim()
    if claim == "cancelled":
        await queue.cancel(claimed.id)
    elif claim == "superseded":
        await queue.expire_leases()
        await queue.claim_one("w2")
    running = InFlightItem(claimed, DEFAULT_LEASE, AttemptLimits())
    write = WriteSpec(name=SAVE.name, args=SAVE.args.encode(Document("a", b"")))

    for _ in range(2):
        await Committer(queue.pool, functions, {COPY.name: COPY}).commit(
            running, SuccessMessage(writes=(write,))
        )

    assert await queue.pool.fetchval("SELECT count(*) FROM copies") == rows
    assert await queue.pool.fetchval("SELECT count(*) FROM work_items WHERE kind = 'copy'") == rows
