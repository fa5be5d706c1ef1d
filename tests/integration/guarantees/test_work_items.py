"""No work item is lost, and only its latest claim records a result, once."""

from datetime import timedelta
from functools import partial
from uuid import uuid4

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Connection, Pool
from runlane.work import claims, leases
from runlane.work.admin import cancel_items, retry_items
from runlane.work.completion import complete_items
from runlane.work.dead_letters import fail_attempts
from runlane.work.kinds import AttemptLimits
from runlane.work.model import (
    AttemptFailure,
    AttemptSuccess,
    ClaimRef,
    ItemSelector,
    LeaseRenewal,
    WorkClaimRequest,
)
from runlane.work.runner.completer import BatchCompleter
from runlane.work.runner.in_flight import InFlightItem
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.guards import (
    Operation,
    Race,
    commit,
    crash_after_event,
    race,
    unchanged,
)
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import LEASES, QueueHarness, another_workspace, item
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = pytest.mark.integration

TABLES = ("work_items", "work_item_details", "work_attempts", "work_dead_letters")


def list_writes(ref: ClaimRef) -> dict[str, Operation[object]]:
    """Return everything that a worker can do with a claim."""
    success = AttemptSuccess(ref, result="late", follow_ups=(item(),))
    failure = AttemptFailure(ref, error="late", is_transient=True, max_attempts=3)
    return {
        "renew": lambda conn: leases.renew_leases(conn, [LeaseRenewal(ref, timedelta(days=1))]),
        "start": lambda conn: leases.record_start(conn, ref, is_unrepeatable=True),
        "release": lambda conn: leases.release_leases(conn, [ref]),
        "fail": lambda conn: fail_attempts(conn, [failure]),
        "complete": lambda conn: complete_items(conn, [success]),
    }


@pytest.mark.parametrize(
    "fate", ["claimed again", "cancelled", "done", "failed", "retried", "reset", "other workspace"]
)
async def test_lost_claim_can_write_nothing(pool: Pool, queue: QueueHarness, fate: str) -> None:
    await queue.add(item())
    ref = await queue.claim_one()
    match fate:
        case "claimed again":
            await queue.expire_leases()
            await queue.claim_one()
        case "cancelled":
            await queue.cancel(ref.id)
        case "done":
            await queue.complete(ref, result="first")
        case "failed":
            await queue.fail(ref)
        case "retried":
            await queue.fail(ref, transient=True)
        case "reset":
            await queue.fail(ref)
            await queue.retry(ref.id)
        case _:
            ref = ClaimRef(uuid4(), ref.id, ref.token)

    async with pool.acquire() as conn, unchanged(conn, *TABLES):
        assert await leases.find_lost_claims(conn, [ref]) == {ref}
        for write in list_writes(ref).values():
            await write(conn)

        # The only trace is a note on the claim's own attempt, that its effect happened after all.
        noted = await conn.fetch(
            "UPDATE work_attempts SET succeeded_late_at = NULL WHERE succeeded_late_at IS NOT NULL "
            "RETURNING token"
        )
        assert [row["token"] for row in noted] == ([] if fate in ("done", "other workspace") else [ref.token])


async def test_write_that_overlaps_a_completion_changes_nothing(pool: Pool, queue: QueueHarness) -> None:
    for name in ("renew", "release", "fail", "cancel", "expire", "recover"):
        await queue.add(item())
        ref = await queue.claim_one("w1")
        await queue.expire_leases()
        writes = list_writes(ref)
        writes["cancel"] = partial(
            cancel_items,
            workspace_id=ref.workspace_id,
            selector=ItemSelector(ids=(ref.id,)),
            audit=AuditContext(),
        )
        writes["expire"] = partial(leases.expire_leases, worker="w1")
        writes["recover"] = partial(claim_items, request=WorkClaimRequest("w2", {"general": 1}, LEASES))

        late = await race(pool, partial(complete_items, reports=[AttemptSuccess(ref)]), writes[name])

        assert late.has_waited == (name not in ("renew", "recover")), name
        assert await queue.status(ref.id) == ["done"], name
        assert await queue.events(ref.id) == ["done"], name


async def test_concurrent_retries_reset_an_item_once(pool: Pool, queue: QueueHarness) -> None:
    ids = await queue.add(item())
    await queue.fail(await queue.claim_one())
    retry = partial(
        retry_items,
        workspace_id=queue.workspace_id,
        selector=ItemSelector(ids=tuple(ids)),
        audit=AuditContext(),
    )

    assert await race(pool, retry, retry) == Race([], has_waited=True)


async def test_each_attempt_keeps_its_own_outcome_and_event(queue: QueueHarness) -> None:
    [item_id] = await queue.add(item())

    await queue.claim_one()
    await queue.expire_leases()
    await queue.release(await queue.claim_one())
    await queue.fail(await queue.claim_one(), transient=True)
    await queue.make_due()
    await queue.complete(await queue.claim_one())

    assert await queue.outcomes(item_id) == ["expired", "released", "retried", "done"]
    assert await queue.events(item_id) == ["released", "released", "retried", "done"]


async def test_only_the_named_workers_leases_in_the_workspace_expire(pool: Pool, queue: QueueHarness) -> None:
    await queue.add(item())
    await queue.claim_one("w1")

    async with pool.acquire() as conn:
        assert await leases.expire_leases(conn, "w2") == 0
        assert await leases.expire_leases(conn, "w1", uuid4()) == 0
        assert await leases.expire_leases(conn, "w1", queue.workspace_id) == 1


async def test_worker_stores_a_result_together_with_its_event(pool: Pool, queue: QueueHarness) -> None:
    await queue.add(item())
    [claimed] = await queue.claim()
    running = InFlightItem(claimed, DEFAULT_LEASE, AttemptLimits())
    running.result = AttemptSuccess(claimed.ref)
    completer = BatchCompleter(pool, "w1", on_done=lambda _: None)

    async with pool.acquire() as conn, unchanged(pool, *TABLES), crash_after_event("work_item.done"):
        await completer._write(conn, [running])


async def test_worker_recovers_and_releases_an_item_together_with_its_event(
    work_runner: RunnerHarness,
) -> None:
    pool = work_runner.pool
    await work_runner.enqueue("never runs")
    request = WorkClaimRequest("w0", {"general": 1}, {work_runner.qualify("script"): DEFAULT_LEASE})
    [claimed] = await commit(pool, partial(claim_items, request=request))

    async with work_runner.executor() as executor:
        await work_runner.queue.expire_leases()
        async with unchanged(pool, *TABLES), crash_after_event("work_item.released"):
            await executor.claim("general")
        async with unchanged(pool, *TABLES), crash_after_event("work_item.released"):
            await executor._release(InFlightItem(claimed, DEFAULT_LEASE, AttemptLimits()))


@pytest.mark.parametrize("is_retried", [False, True])
async def test_claim_rechecks_an_item_that_changed_after_its_snapshot(
    pool: Pool, queue: QueueHarness, monkeypatch: pytest.MonkeyPatch, is_retried: bool
) -> None:
    # The lock holds the second claim back between taking its snapshot and locking the item.
    delayed = claims._CLAIM.replace("$limit::bigint", "(SELECT $limit::bigint FROM pg_advisory_xact_lock(1))")
    monkeypatch.setattr(claims, "_CLAIM", delayed)
    claim = partial(claim_items, request=WorkClaimRequest("w1", {"general": 1}, LEASES))
    await queue.add(item())

    async def win(conn: Connection) -> None:
        [claimed] = await claim(conn)
        if is_retried:
            failure = AttemptFailure(
                claimed.ref, error="busy", is_transient=True, max_attempts=3, delay=timedelta(hours=1)
            )
            await fail_attempts(conn, [failure])

    assert await race(pool, win, claim) == Race([], has_waited=True)


async def test_completion_does_not_revive_a_cancelled_dependent(queue: QueueHarness) -> None:
    _, dependent = await queue.add(item(), item(after=(0,)))
    await queue.cancel(dependent)

    await queue.complete(await queue.claim_one())

    assert await queue.status(dependent) == ["cancelled"]


async def test_follow_up_stays_in_the_workspace_of_its_parent(pool: Pool, queue: QueueHarness) -> None:
    await queue.add(item())
    await (await another_workspace(pool)).add(item())

    await queue.complete(*(each.ref for each in await queue.claim(2)), follow_ups=(item(),))

    assert len({each.workspace_id for each in await queue.claim(2)}) == 2
