"""Helpers that run two queue operations in overlapping transactions and compare them with the model.

The first keeps its locks until the second finishes or blocks. The overlap is therefore deterministic, which
lets Hypothesis shrink failures.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import permutations
from typing import Any, Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Connection, Pool
from runlane.work.admin import cancel_items, retry_items
from runlane.work.claims import MAX_CLAIM_SIZE
from runlane.work.completion import complete_items
from runlane.work.dead_letters import fail_attempts
from runlane.work.enqueue import enqueue
from runlane.work.leases import release_leases, renew_leases
from runlane.work.model import (
    AttemptFailure,
    AttemptSuccess,
    ClaimedItem,
    EnqueueResult,
    ItemSelector,
    LeaseRenewal,
    WorkClaimRequest,
)
from runlane.work.sweeps import archive_items
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.waiting import until
from tests.support.work.single_claims import claim_items
from tests.support.work.work_model import IssuedClaim, ModelItem, QueueModel
from tests.support.work.work_queue_harness import LEASES, claimed_ids, item

_FREE: Final = "SELECT id FROM work_items FOR NO KEY UPDATE SKIP LOCKED"
_IS_BLOCKED: Final = "SELECT pg_blocking_pids($1) <> '{}'"


@dataclass(frozen=True, slots=True)
class QueueOperation[ResultT]:
    """A queue operation. `run` applies it to the database; `agrees` applies it to the model and compares.

    `agrees` also receives the items that were unlocked, because claiming, renewing and archiving skip others.
    """

    run: Callable[[Connection], Awaitable[ResultT]]
    agrees: Callable[[QueueModel, ResultT, set[UUID]], bool]


Replay = Callable[[QueueModel], bool]
"""Replays a finished operation on a model and returns whether the results match."""


def item_operations(target: ModelItem, worker: str) -> dict[str, QueueOperation[Any]]:
    """Return the operations that can affect an item without holding its claim."""
    workspace_id, selector, dependent = (
        target.workspace_id,
        ItemSelector(ids=(target.id,)),
        item(after=(target.id,), limit_key=target.item.limit_key),
    )

    def is_added(model: QueueModel, results: list[EnqueueResult], _: set[UUID]) -> bool:
        model.add(results[0].id, workspace_id, dependent, [target.id])
        return results[0].status == model.items[results[0].id].status

    def is_recovered(model: QueueModel, claimed: list[ClaimedItem], free: set[UUID]) -> bool:
        model.recover(free)
        return not claimed

    def is_claimed(model: QueueModel, claimed: list[ClaimedItem], free: set[UUID]) -> bool:
        model.recover(free)
        runnable = model.with_status("runnable")
        claimable = {entry.id for entry in runnable if entry.id in free and not entry.is_suspect}
        for entry in claimed:
            model.claim(entry.ref, worker)
        return claimable <= set(claimed_ids(claimed)) <= {entry.id for entry in runnable}

    return {
        "enqueue": QueueOperation(lambda conn: enqueue(conn, workspace_id, [dependent]), is_added),
        "claim": QueueOperation(
            lambda conn: claim_items(conn, WorkClaimRequest(worker, {"general": MAX_CLAIM_SIZE}, LEASES)),
            is_claimed,
        ),
        "recover": QueueOperation(
            lambda conn: claim_items(conn, WorkClaimRequest(worker, {"general": 0}, LEASES)), is_recovered
        ),
        "cancel": QueueOperation(
            lambda conn: cancel_items(conn, workspace_id, selector, AuditContext()),
            lambda model, ids, _: bool(ids) == model.cancel(target.id),
        ),
        "retry": QueueOperation(
            lambda conn: retry_items(conn, workspace_id, selector, AuditContext()),
            lambda model, ids, _: bool(ids) == model.retry(target.id),
        ),
        "archive": QueueOperation(
            lambda conn: archive_items(conn, [target.id], 0),
            lambda model, ids, free: len(ids) == model.archive(free & {target.id}),
        ),
    }


def claim_operations(issued: IssuedClaim) -> dict[str, QueueOperation[Any]]:
    """Return the operations that a worker can attempt with a current or past claim."""
    ref = issued.ref

    def failing(*, is_transient: bool) -> QueueOperation[Any]:
        return QueueOperation(
            lambda conn: fail_attempts(conn, [AttemptFailure(ref, "it broke", is_transient, 3)]),
            lambda model, results, _: (
                (results[0].outcome, results[0].rejection)
                == model.fail(issued, is_transient=is_transient, max_attempts=3)
            ),
        )

    return {
        "complete": QueueOperation(
            lambda conn: complete_items(conn, [AttemptSuccess(ref)]),
            lambda model, results, _: (results[0].outcome, results[0].rejection) == model.complete(issued),
        ),
        "transient failure": failing(is_transient=True),
        "permanent failure": failing(is_transient=False),
        "renew": QueueOperation(
            lambda conn: renew_leases(conn, [LeaseRenewal(ref, DEFAULT_LEASE)]),
            lambda model, ids, free: bool(ids) == (ref.id in free and model.renew(issued)),
        ),
        "release": QueueOperation(
            lambda conn: release_leases(conn, [ref]),
            lambda model, ids, _: bool(ids) == model.release(issued),
        ),
    }


async def overlap(
    pool: Pool, first: QueueOperation[Any], second: QueueOperation[Any], *, roll_back: bool = False
) -> list[Replay]:
    """Run both operations and return the committed ones. `roll_back` simulates a crash of the first."""
    async with pool.acquire() as one, pool.acquire() as other:
        early = await _begin(one, first)
        late = asyncio.create_task(_begin(other, second))
        await until(lambda: late.done() or one.fetchval(_IS_BLOCKED, other.get_server_pid()), poll_s=0.001)
        await one.execute("ROLLBACK" if roll_back else "COMMIT")
        results = [await late] if roll_back else [early, await late]
        await other.execute("COMMIT")
        return results


async def _begin(conn: Connection, operation: QueueOperation[Any]) -> Replay:
    free = {row["id"] for row in await conn.fetch(_FREE)}
    await conn.execute("BEGIN")
    result = await operation.run(conn)
    return lambda model: operation.agrees(model, result, free)


def matching_models(model: QueueModel, results: Sequence[Replay]) -> Iterator[QueueModel]:
    """Yield the final model for each serial order whose results match the database's."""
    for order in permutations(results):
        after = model.copy()
        if all(agrees(after) for agrees in order):
            yield after
