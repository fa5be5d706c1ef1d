"""Helpers that run two queue operations in overlapping transactions and compare them with the model.

The first keeps its locks until the second finishes or blocks. The overlap is therefore deterministic, which
lets Hypothesis shrink failures.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import permutations
from typing import Any, Final, Generic, TypeVar
from uuid import UUID

from runlane.bus.audit import AuditContext
from runlane.db.connection import Connection, Pool
from runlane.work.admin import cancel_items, retry_items
from runlane.work.claims import MAX_CLAIM_SIZE, claim_items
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
from runlane.work.states import LEASE
from runlane.work.sweeps import archive_items
from tests.support.waiting import until
from tests.support.work.work_model import Issued, Model, ModelItem
from tests.support.work.work_queue_harness import LEASES, ids_of, item

AnswerT = TypeVar("AnswerT")

_FREE: Final = "SELECT id FROM work_items FOR NO KEY UPDATE SKIP LOCKED"
_IS_BLOCKED: Final = "SELECT pg_blocking_pids($1) <> '{}'"


@dataclass(frozen=True, slots=True)
class Word(Generic[AnswerT]):
    """A queue operation. `run` applies it to the database; `agrees` applies it to the model and compares.

    `agrees` also receives the items that were unlocked, because claiming and archiving skip the others.
    """

    say: Callable[[Connection], Awaitable[AnswerT]]
    agrees: Callable[[Model, AnswerT, set[UUID]], bool]


Said = Callable[[Model], bool]
"""Replays a finished operation on a model and returns whether the results match."""


def words_about(about: ModelItem, worker: str) -> dict[str, Word[Any]]:
    """Return the operations that can affect an item without holding its claim."""
    home, which, dependent = about.workspace_id, ItemSelector(ids=(about.id,)), item(after=(about.id,))

    def is_added(model: Model, made: list[EnqueueResult], _: set[UUID]) -> bool:
        model.add(made[0].id, home, dependent, [about.id])
        return made[0].status == model.items[made[0].id].status

    def is_recovered(model: Model, claimed: list[ClaimedItem], free: set[UUID]) -> bool:
        model.recover(free)
        return not claimed

    def is_claimed(model: Model, claimed: list[ClaimedItem], free: set[UUID]) -> bool:
        model.recover(free)
        runnable = model.live("runnable")
        at_hand = {each.id for each in runnable if each.id in free and not each.is_suspect}
        for each in claimed:
            model.claim(each.ref, worker)
        return at_hand <= set(ids_of(claimed)) <= {each.id for each in runnable}

    return {
        "enqueue": Word(lambda conn: enqueue(conn, home, [dependent]), is_added),
        "claim": Word(
            lambda conn: claim_items(conn, WorkClaimRequest(worker, {"general": MAX_CLAIM_SIZE}, LEASES)),
            is_claimed,
        ),
        "recover": Word(
            lambda conn: claim_items(conn, WorkClaimRequest(worker, {"general": 0}, LEASES)), is_recovered
        ),
        "cancel": Word(
            lambda conn: cancel_items(conn, home, which, AuditContext()),
            lambda model, ids, _: bool(ids) == model.cancel(about.id),
        ),
        "retry": Word(
            lambda conn: retry_items(conn, home, which, AuditContext()),
            lambda model, ids, _: bool(ids) == model.retry(about.id),
        ),
        "archive": Word(
            lambda conn: archive_items(conn, [about.id], 0),
            lambda model, ids, free: len(ids) == model.archive(free & {about.id}),
        ),
    }


def words_under(issued: Issued) -> dict[str, Word[Any]]:
    """Return the operations that a worker can attempt with a current or past claim."""
    held = issued.held

    def failing(*, is_transient: bool) -> Word[Any]:
        return Word(
            lambda conn: fail_attempts(conn, [AttemptFailure(held, "it broke", is_transient, 3)]),
            lambda model, said, _: (
                (said[0].outcome, said[0].rejection)
                == model.fail(issued, is_transient=is_transient, max_attempts=3)
            ),
        )

    return {
        "complete": Word(
            lambda conn: complete_items(conn, [AttemptSuccess(held)]),
            lambda model, said, _: (said[0].outcome, said[0].rejection) == model.complete(issued),
        ),
        "transient failure": failing(is_transient=True),
        "permanent failure": failing(is_transient=False),
        "renew": Word(
            lambda conn: renew_leases(conn, [LeaseRenewal(held, LEASE)]),
            lambda model, ids, _: bool(ids) == model.renew(issued),
        ),
        "release": Word(
            lambda conn: release_leases(conn, [held]),
            lambda model, ids, _: bool(ids) == model.release(issued),
        ),
    }


async def overlap(pool: Pool, first: Word[Any], second: Word[Any], *, is_undone: bool = False) -> list[Said]:
    """Run both operations and return the committed ones. `roll_back` simulates a crash of the first."""
    async with pool.acquire() as one, pool.acquire() as other:
        early = await _begin(one, first)
        late = asyncio.create_task(_begin(other, second))
        await until(lambda: late.done() or one.fetchval(_IS_BLOCKED, other.get_server_pid()), look_s=0.001)
        await one.execute("ROLLBACK" if is_undone else "COMMIT")
        said = [await late] if is_undone else [early, await late]
        await other.execute("COMMIT")
        return said


async def _begin(conn: Connection, word: Word[Any]) -> Said:
    free = {row["id"] for row in await conn.fetch(_FREE)}
    await conn.execute("BEGIN")
    answer = await word.say(conn)
    return lambda model: word.agrees(model, answer, free)


def explanations(model: Model, said: Sequence[Said]) -> Iterator[Model]:
    """Yield the final model for each serial order whose results match the database's."""
    for order in permutations(said):
        after = deepcopy(model)
        if all(agrees(after) for agrees in order):
            yield after
