# ruff: noqa: S608  # SQL interpolates only constants.
"""The locks on limits, references, idempotency keys and the subjects of merges."""

from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any
from uuid import UUID, uuid4

import pytest

from runlane.core import names
from runlane.core.errors import NotFound
from runlane.db import idempotency, locks
from runlane.db.connection import Connection, Pool
from runlane.db.crud import Quota
from runlane.db.tables import targets
from runlane.inventory.merging import origins, subjects
from runlane.inventory.merging.merge import merge
from runlane.inventory.sources import marks
from runlane.inventory.targets import networks
from runlane.knowledge.exposures import service as exposures
from runlane.registry.policies import fair_share, rate_limits
from runlane.registry.scan_jobs.scope import check_scan_limit
from runlane.scanning.tools import Category
from runlane.workspaces.api_keys import NewKey, create_key
from tests.support.factories import insert_network, insert_workspace
from tests.support.guards import (
    Operation,
    race,
    sql,
)
from tests.support.registry.merge_harness import MergeHarness, discard_events
from tests.support.registry.single_batch import SingleBatch

pytestmark = pytest.mark.integration


async def test_checks_of_a_limit_take_turns(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute("UPDATE workspaces SET max_open_runs = 1")
    share = fair_share.ShareKey(workspace_id, "probe")
    checks: dict[str, Operation[object]] = {
        "rates": lambda conn: rate_limits.allocate_shares(conn, workspace_id, uuid4(), 1),
        "shared workers": lambda conn: fair_share.lock_shared_usage(conn, share, uuid4()),
        "open scans": lambda conn: check_scan_limit(conn, workspace_id),
        "quota": lambda conn: Quota("target", targets, 1).reserve(conn, workspace_id),
    }

    for name, check in checks.items():
        assert (await race(pool, check, check)).has_waited, name


async def test_claim_from_the_shared_queue_waits_for_the_fair_share(pool: Pool, batch: SingleBatch) -> None:
    await pool.execute("UPDATE dispatches SET task_queue = $1", names.shared_scan_queue("probe"))
    other = partial(
        fair_share.lock_shared_usage,
        key=fair_share.ShareKey(batch.workspace_id, "probe"),
        dispatch_id=uuid4(),
    )

    assert (await race(pool, other, batch.claim)).has_waited


async def test_deletion_waits_while_a_reference_is_created(pool: Pool, merge_harness: MergeHarness) -> None:
    workspace_id = merge_harness.workspace_id
    network_id = await insert_network(pool, workspace_id, "site")
    jobs = [merge_harness.job(Category.PORTS_SCANNER)]
    pins: dict[str, Operation[object]] = {
        "assets": lambda conn: subjects.pin_assets(conn, jobs),
        "targets": lambda conn: subjects.pin_targets(conn, jobs),
        "internal_networks": lambda conn: networks.pin_network_by_id(conn, workspace_id, network_id),
    }

    for table, pin in pins.items():
        assert (await race(pool, pin, sql(f"DELETE FROM {table}"))).has_waited, table


async def test_dispatch_keeps_its_run_from_being_deleted(pool: Pool, batch: SingleBatch) -> None:
    assert (await race(pool, batch.dispatch, sql("SELECT FROM job_histories FOR UPDATE"))).has_waited


async def test_key_for_a_network_that_is_being_deleted_is_refused(pool: Pool, workspace_id: UUID) -> None:
    key = NewKey(
        "edge", workspace_id, ["worker:join"], network_id=await insert_network(pool, workspace_id, "site")
    )

    with pytest.raises(NotFound):
        await race(pool, sql("DELETE FROM internal_networks"), lambda conn: create_key(conn, key, bytes(32)))


async def test_merges_take_turns_if_they_can_touch_the_same_rows(
    pool: Pool, merge_harness: MergeHarness
) -> None:
    outer = merge_harness.target_id
    inner = await merge_harness.add_target("domain", "app.lab.test")
    unrelated = await merge_harness.add_target("domain", "other.test")

    for category, target_id, must_wait in (
        (Category.SCREENSHOT, outer, True),
        (Category.SCREENSHOT, inner, True),
        (Category.SCREENSHOT, unrelated, False),
        (Category.VULNERABILITIES, unrelated, True),
    ):
        first = partial(subjects.lock_subjects, groups={category: [merge_harness.job(category)]})
        jobs = [merge_harness.job(category, target_id=target_id)]
        second = partial(merge, category=category, jobs=jobs, publish=discard_events)
        assert (await race(pool, first, second)).has_waited == must_wait


async def test_idempotency_key_runs_its_request_once_per_workspace_and_route(
    pool: Pool, workspace_id: UUID
) -> None:
    request = idempotency.IdempotentRequest(workspace_id, "POST /v1/runs", "key", idempotency.hash_body({}))
    numbers = count(1)

    async def respond() -> idempotency.StoredResponse:
        return idempotency.StoredResponse(200, {"number": next(numbers)})

    async def send(conn: Connection, **changes: Any) -> object:
        return (await idempotency.run_once(conn, replace(request, **changes), respond)).response["number"]

    with pytest.raises(idempotency.RequestInFlight):
        await race(pool, send, send)
    async with pool.acquire() as conn:
        assert await send(conn) == 1
        assert await send(conn, key="other") == 2
        assert await send(conn, route="POST /v1/events") == 3
        assert await send(conn, workspace_id=await insert_workspace(conn, "other")) == 4
        await conn.execute("UPDATE idempotency_keys SET created_at = now() - interval '23 h'")
        assert await send(conn) == 1
        await conn.execute("UPDATE idempotency_keys SET created_at = now() - interval '25 h'")
        assert [await send(conn), await send(conn)] == [5, 5]


@pytest.mark.parametrize("reference", ["origin", "mark", "exposure"])
async def test_host_that_is_being_deleted_gets_no_reference(
    pool: Pool, merge_harness: MergeHarness, reference: str
) -> None:
    workspace_id = merge_harness.workspace_id
    asset_id, name = (await pool.fetch("UPDATE assets SET enabled = false RETURNING id, value"))[0]
    listing = origins.Listing(uuid4(), "zone", {name: {}}, is_complete=True)

    async def list_host(conn: Connection) -> int:
        return (await origins.record_listing(conn, workspace_id, listing)).listed

    writes: dict[str, Operation[object]] = {
        "origin": list_host,
        "mark": lambda conn: marks.refresh_all(conn, workspace_id),
        "exposure": lambda conn: conn.fetch(exposures._LOCK_ASSETS, [asset_id]),
    }

    late = await race(pool, sql("DELETE FROM assets"), writes[reference])

    assert not late.result
    assert late.has_waited == (reference == "origin")


async def test_merge_locks_the_subjects_of_all_its_jobs(pool: Pool) -> None:
    owners = [await MergeHarness.create(pool) for _ in range(3)]
    jobs = [each.job(Category.VULNERABILITIES) for each in owners]
    lock_all = partial(
        subjects.lock_subjects, groups={Category.SCREENSHOT: jobs[:1], Category.VULNERABILITIES: jobs[1:]}
    )

    for each in owners:
        assert (
            await race(pool, lock_all, partial(locks.lock_inventory, target_ids=[each.target_id]))
        ).has_waited
    for each in owners[1:]:
        assert (
            await race(pool, lock_all, partial(locks.lock_findings, workspace_ids=[each.workspace_id]))
        ).has_waited


async def test_shared_port_scan_locks_the_target_of_each_host_that_it_serves(
    pool: Pool, batch: SingleBatch, merge_harness: MergeHarness
) -> None:
    own, other = await pool.fetch(
        "SELECT j.id, target_id, a.id AS asset_id FROM jobs j JOIN assets a USING (target_id)"
    )
    spec = {"shared_with": [str(other["asset_id"])]}
    await pool.execute("UPDATE jobs SET spec = spec || $2 WHERE id = $1", own["id"], spec)
    job = merge_harness.job(
        Category.PORTS_SCANNER, job_id=own["id"], workspace_id=batch.workspace_id, target_id=own["target_id"]
    )
    lock_scan = partial(subjects.lock_subjects, groups={Category.PORTS_SCANNER: [job]})

    for each in (own, other):
        lock_target = partial(locks.lock_inventory, target_ids=[each["target_id"]])
        assert (await race(pool, lock_scan, lock_target)).has_waited
