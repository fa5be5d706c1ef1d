"""A call for several work items gives each its own change and event, and leaves their neighbours alone."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from uuid import UUID, uuid4

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.work.admin import retry_items
from runlane.work.completion import complete_items
from runlane.work.dead_letters import fail_attempts
from runlane.work.kinds import AttemptLimits
from runlane.work.leases import record_start
from runlane.work.limits import build_rules
from runlane.work.model import AttemptFailure, AttemptSuccess, ClaimedItem, ItemSelector, WorkClaimRequest
from runlane.work.runner.completer import BatchCompleter
from runlane.work.runner.in_flight import InFlightItem
from runlane.work.runner.lease_renewal import LeaseRenewer
from runlane.work.states import SKIPPED
from runlane_sdk import Limit, Payload, WorkKind
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.guards import commit, list_rows, list_subjects, race
from tests.support.waiting import until
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import (
    KIND,
    LEASES,
    OTHER_KIND,
    QueueHarness,
    another_workspace,
    claimed_ids,
    item,
)

pytestmark = pytest.mark.integration


@pytest.fixture
async def claimed(pool: Pool, queue: QueueHarness) -> list[ClaimedItem]:
    """Eight running items of two kinds, newest first. Those at even indexes are in `queue`'s workspace."""
    other = await another_workspace(pool)
    for kind in (KIND, OTHER_KIND) * 2:
        await other.add(item(kind=kind))
        await queue.add(item(kind=kind))
    return sorted(await queue.claim(8), key=lambda each: each.id, reverse=True)


def list_keys(items: Sequence[ClaimedItem]) -> list[tuple[UUID, UUID]]:
    return sorted((each.workspace_id, each.id) for each in items)


async def assert_changed(pool: Pool, items: Sequence[ClaimedItem], *, status: str, event: str) -> None:
    """Assert that exactly these items have the status and the event, and that their attempts have ended."""
    assert await list_rows(pool, f"work_items WHERE status = '{status}'") == list_keys(items)
    assert await list_subjects(pool, f"work_item.{event}") == list_keys(items)
    open_attempts = await pool.fetch("SELECT workspace_id, item_id FROM work_attempts WHERE ended_at IS NULL")
    assert sorted(map(tuple, open_attempts)) == await list_rows(pool, "work_items WHERE status = 'running'")


async def test_claim_recovers_every_expired_item(
    pool: Pool, queue: QueueHarness, claimed: list[ClaimedItem]
) -> None:
    repeatable, unrepeatable, renewed = claimed[2:6], claimed[6:], claimed[:2]
    for each in unrepeatable:
        await commit(pool, partial(record_start, ref=each.ref, is_unrepeatable=True))
    await queue.expire_leases()
    await queue.renew(*(each.ref for each in renewed))

    assert await queue.claim(0) == []

    await assert_changed(pool, repeatable, status="runnable", event="released")
    await assert_changed(pool, unrepeatable, status="failed", event="failed")
    assert await pool.fetchval("SELECT count(*) FROM work_dead_letters") == 2


async def test_release_and_cancellation_reach_every_named_item(
    pool: Pool, queue: QueueHarness, claimed: list[ClaimedItem]
) -> None:
    stale = replace(claimed[3].ref, token=claimed[1].ref.token)

    await queue.release(stale, *(each.ref for each in claimed[:3]))
    await assert_changed(pool, claimed[:3], status="runnable", event="released")

    await queue.cancel(*claimed_ids(claimed[1:]))
    await assert_changed(pool, claimed[2::2], status="cancelled", event="cancelled")


async def test_manual_retry_resets_every_named_item(
    pool: Pool, queue: QueueHarness, claimed: list[ClaimedItem]
) -> None:
    await queue.fail(*(each.ref for each in claimed))
    await queue.archive()
    selector = ItemSelector(ids=tuple(claimed_ids(claimed[1:])))

    await commit(pool, lambda conn: retry_items(conn, queue.workspace_id, selector, AuditContext()))

    await assert_changed(pool, claimed[2::2], status="runnable", event="retried")
    assert list_keys(await queue.claim(8)) == list_keys(claimed[2::2])


async def test_each_failure_has_its_own_consequence(pool: Pool, claimed: list[ClaimedItem]) -> None:
    failures = [
        AttemptFailure(each.ref, error=str(each.id), is_transient=False, max_attempts=3) for each in claimed
    ]
    reports = [
        replace(failures[6], ref=replace(claimed[6].ref, token=uuid4())),
        *(replace(each, is_transient=True) for each in failures[:2]),
        *(replace(each, reason=SKIPPED) for each in failures[2:4]),
        failures[4],
        replace(failures[5], is_transient=True, max_attempts=1),
    ]

    results = await commit(pool, partial(fail_attempts, failures=reports))

    assert [each.outcome for each in results] == [
        "rejected",
        *["retried"] * 2,
        *["skipped"] * 2,
        *["failed"] * 2,
    ]
    await assert_changed(pool, claimed[:2], status="runnable", event="retried")
    await assert_changed(pool, claimed[2:4], status="cancelled", event="cancelled")
    await assert_changed(pool, claimed[4:6], status="failed", event="failed")
    assert await pool.fetchval("SELECT count(*) FROM work_dead_letters WHERE error = item_id::text") == 2


async def test_each_completion_has_its_own_result_dependents_and_follow_ups(
    pool: Pool, claimed: list[ClaimedItem]
) -> None:
    for first, second in zip(claimed, claimed[2:], strict=False):
        await QueueHarness(pool, first.workspace_id).add(item(after=(first.id, second.id), label="dependent"))
    reports = [
        AttemptSuccess(each.ref, result=str(each.id), follow_ups=(item(label=str(each.id)),))
        for each in claimed[:5]
    ]
    reports[0] = replace(reports[0], ref=replace(claimed[0].ref, token=claimed[2].ref.token))

    results = await commit(pool, partial(complete_items, reports=reports))

    done = claimed[1:5]
    assert [each.outcome for each in results] == ["rejected", *["done"] * 4]
    await assert_changed(pool, done, status="done", event="done")
    assert len(await list_rows(pool, "work_items WHERE label = 'dependent' AND status = 'runnable'")) == 2
    for statement in (
        "SELECT workspace_id, item_id FROM work_item_details WHERE result = to_jsonb(item_id)",
        "SELECT workspace_id, label::uuid FROM work_items WHERE label <> 'dependent'",
    ):
        assert sorted(map(tuple, await pool.fetch(statement))) == list_keys(done), statement


async def test_worker_writes_every_result_although_one_is_invalid(
    pool: Pool, claimed: list[ClaimedItem], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.runner.completer.MAX_BATCH_SIZE", 5)
    reports: list[AttemptSuccess | AttemptFailure] = [
        AttemptFailure(claimed[0].ref, error="broken", is_transient=False, max_attempts=1),
        AttemptSuccess(claimed[1].ref, follow_ups=(item(after=(uuid4(),)),)),
        *(AttemptSuccess(each.ref) for each in claimed[2:]),
    ]
    closed: list[InFlightItem] = []
    completer = BatchCompleter(pool, "w1", on_done=closed.append)
    for each, report in zip(claimed, reports, strict=True):
        running = InFlightItem(each, DEFAULT_LEASE, AttemptLimits())
        running.result = report
        completer.put(running)

    async with asyncio.TaskGroup() as tasks:
        writing = tasks.create_task(completer.run())
        await until(lambda: len(closed) == len(claimed))
        writing.cancel()

    await assert_changed(pool, claimed[:2], status="failed", event="failed")
    await assert_changed(pool, claimed[2:], status="done", event="done")


async def test_worker_renews_every_lease_and_stops_only_the_lost_items(
    pool: Pool, queue: QueueHarness, claimed: list[ClaimedItem]
) -> None:
    running = [InFlightItem(each, timedelta(days=2), AttemptLimits()) for each in claimed]
    lost: list[InFlightItem] = []
    renewer = LeaseRenewer(pool, running, lost.append, DEFAULT_LEASE)
    await queue.cancel(*claimed_ids(claimed[::2]))

    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM work_items WHERE id = $1 FOR UPDATE", claimed[1].id)
        assert await renewer._try_renew_all()

    assert lost == running[::2]
    renewed = await list_rows(pool, "work_items WHERE lease_expires_at > now() + interval '1 day'")
    assert renewed == list_keys(claimed[3::2])


@pytest.mark.parametrize("limit", [Limit(name="tight", concurrency=1), Limit(name="tight", rate="1/hour")])
async def test_shared_limit_holds_for_every_kind_during_and_after_a_claim(
    pool: Pool, queue: QueueHarness, limit: Limit
) -> None:
    def build_request(*limits: Limit) -> WorkClaimRequest:
        kinds = [WorkKind(name=name, payload=Payload, limits=limits) for name in LEASES]
        return WorkClaimRequest("w1", {"general": 8}, LEASES, limits=build_rules(kinds))

    for each in (queue, await another_workspace(pool)):
        await each.add(*(item(kind=kind) for kind in [*LEASES] * 2))
    among_others = build_request(Limit(name="loose", concurrency=9), limit, Limit(name="wide", rate="9/hour"))
    first = partial(claim_items, request=among_others)
    second = partial(claim_items, request=build_request(Limit(name="free", concurrency=9), limit))

    assert (await race(pool, first, second)).result == []
    assert await commit(pool, second) == []
    running = await pool.fetch(
        "SELECT count(*) FROM work_items WHERE status = 'running' GROUP BY workspace_id"
    )
    assert [count for (count,) in running] == [1, 1]
