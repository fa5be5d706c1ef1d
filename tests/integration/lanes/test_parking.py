# ruff: noqa: S608  # SQL interpolates only constants.
"""Each background loop gets a unit that always raises. The others finish, and the bad one is named."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch
from uuid import UUID, uuid4

import asyncpg
import pytest
from redis.asyncio import Redis

from api.streaming.feed_hub import CloseReason, FeedHub
from lanes import outages
from lanes.consumer.counters import LaneCounters
from lanes.relays.outbox import OutboxRelay
from lanes.runner import supervise
from lanes.tasks import backlogs, summaries
from lanes.tasks.lane_reports import write_reports
from lanes.tasks.triggers import start_triggered
from runlane.alerts.notifications.feeds import BUS_FEED, FeedFilter, FeedItem
from runlane.bridge.bus import outbox, stream
from runlane.bridge.bus.audit import AuditAction, AuditContext
from runlane.clients import temporal
from runlane.core.errors import Invalid, Unavailable
from runlane.db import commands, parking
from runlane.db.connection import Connection, Pool, open_connection
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.listener import listen_forever
from runlane.inventory.statistics.summaries import rebuild_all
from runlane.maintenance.model import SweepPart
from runlane.processes.command_relay import relay_once
from runlane.processes.gateway.worker_cache import WorkerCache
from runlane.processes.queue_worker import _sweep_forever
from runlane.registry.bulk import run_operations
from runlane.registry.fleet.polls import WorkerPoll, record_polls
from runlane.registry.fleet.presence import disconnect_silent
from runlane.registry.inspection.queries import RunFilter
from runlane.registry.jobs import slow_steps
from runlane.registry.jobs import step_warnings as warnings
from runlane.registry.runs.cancel import create_operation
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane.work.model import WorkClaimRequest
from runlane.work.runner.liveness import hold_lock, recover_dead_workers
from runlane.work.triggers import enqueue_scheduled
from runlane_sdk._transport.protocol import WorkflowSpec
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.kinds import Payload, WorkKind
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.event_bus import cancelled, produce, running
from tests.support.bus.inboxes import sequence_events
from tests.support.databases import Database
from tests.support.factories import insert_pending_run, insert_target, insert_workspace
from tests.support.health import run_check
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.sweep_harness import open_sweep_harness
from tests.support.registry.task_steps import KINDS, advance_changed_steps, echo
from tests.support.registry.triggers import save
from tests.support.waiting import until
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness, item
from tests.support.work.work_runner_harness import RunnerHarness
from workflows.schedule_reconciliation import reconcile_schedules

pytestmark = pytest.mark.integration

LOOP = parking.Loop("test")
GATE = {"gate": {"run": "approval"}}


@dataclass(frozen=True)
class Site:
    pool: Pool
    settings: Settings
    caller: Caller
    folder: Path
    database: Database

    @property
    def workspace_id(self) -> UUID:
        return self.caller.workspace_id

    async def call(self, function: Callable[..., Awaitable[Any]], *args: object) -> Any:
        async with self.pool.acquire() as conn, conn.transaction():
            return await function(conn, *args)

    async def post(self, path: str, **body: object) -> Any:
        response = await self.caller.http.post(f"/v1/{path}", json=body)
        assert response.is_success, response.text
        return response.json()

    async def start(self, step: object) -> str:
        await self.call(register_kinds, KINDS, "fake")
        run_id: str = (await self.post("runs", definition={"name": "t", "jobs": {"a": step}}))["run_id"]
        await self.call(slow_steps.hand_over, UUID(run_id))
        await self.pool.execute("UPDATE run_steps SET opened_at = opened_at - interval '1 min'")
        return run_id

    async def add_runs(self) -> list[UUID]:
        return [await insert_pending_run(self.pool, self.workspace_id, jobs=1) for _ in range(3)]

    async def add_workers(self) -> list[UUID]:
        insert = """
INSERT INTO workers (tenancy, workspace_id, name, token_digest, slots, status, incarnation)
VALUES ('workspace', $1, $2, sha256($2::text::bytea), '{"probe": 4}', 'online', uuidv7()) RETURNING id"""
        return [await self.pool.fetchval(insert, self.workspace_id, name) for name in "abc"]

    async def list_parked(self) -> list[str]:
        return [each.unit for each in await self.call(parking.list_parked)]

    @asynccontextmanager
    async def poison(self, table: str, text: object) -> AsyncIterator[None]:
        """Make every write of a row raise if the row contains `text`."""
        async with open_connection(self.database.owner, "test") as owner:
            await owner.execute(f"""
CREATE FUNCTION poison() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  IF strpos(concat(OLD, NEW), '{text}') > 0 THEN RAISE 'poisoned' USING DETAIL = 'row data'; END IF;
  RETURN NULL;
END $$;
CREATE TRIGGER poison AFTER INSERT OR UPDATE OR DELETE ON {table} FOR EACH ROW EXECUTE FUNCTION poison()""")
            try:
                yield
            finally:
                await owner.execute("DROP FUNCTION poison CASCADE")


@pytest.fixture
def site(api: ApiHarness, caller: Caller, settings: Settings, tmp_path: Path, database: Database) -> Site:
    return Site(api.pool, settings, caller, tmp_path, database)


@dataclass(frozen=True)
class Case:
    """Three units of one loop. The first is the bad one."""

    run_pass: Callable[[], Awaitable[object]]
    table: str
    """A table that the loop writes."""
    bad: object
    """The ID that the bad unit's rows there contain."""
    waiting: str
    """The rows of the unfinished units."""


async def task_steps(site: Site) -> Case:
    runs = [await site.start(echo()) for _ in range(3)]

    async def run_pass() -> None:
        async with site.pool.acquire() as conn:
            await advance_changed_steps(conn)

    return Case(run_pass, "work_items", runs[0], "jobs WHERE work_item_id IS NULL")


async def timeouts(site: Site) -> Case:
    runs = await site.add_runs()
    for run_id in runs:
        await site.call(commands.enqueue_timeout, site.workspace_id, run_id, 0)
    return Case(partial(start_triggered, site.pool), "jobs", runs[0], "jobs WHERE completed_at IS NULL")


async def bulk_operations_on_runs(site: Site) -> Case:
    with patch.object(run_operations, "CHUNK_SIZE", 0):  # The request leaves all to the loop.
        operations = [
            await site.call(
                run_operations.begin,
                site.workspace_id,
                run_operations.RunAction.CANCEL,
                RunFilter(ids=[run]),
                AuditContext(),
            )
            for run in await site.add_runs()
        ]
    run_pass = partial(backlogs.advance_operations, site.pool, asyncio.Event())
    return Case(run_pass, "run_operations", operations[0].id, "jobs WHERE completed_at IS NULL")


async def bulk_operations(site: Site) -> Case:
    operations = [
        await site.call(
            create_operation, site.workspace_id, AuditAction.JOBS_CANCEL, {"run_id": str(run)}, AuditContext()
        )
        for run in await site.add_runs()
    ]
    run_pass = partial(backlogs.advance_operations, site.pool, asyncio.Event())
    return Case(run_pass, "operations", operations[0].id, "jobs WHERE completed_at IS NULL")


async def project_membership(site: Site) -> Case:
    insert = "INSERT INTO projects (workspace_id, name, due_at) VALUES ($1, $2, now()) RETURNING id"
    ids = [await site.pool.fetchval(insert, site.workspace_id, name) for name in "abc"]
    return Case(
        partial(backlogs.evaluate_projects, site.pool), "projects", ids[0], "projects WHERE due_at < now()"
    )


async def _queue_runs(site: Site, table: str, run_pass: Callable[[Pool], Awaitable[object]]) -> Case:
    runs = await site.add_runs()
    for run_id in runs:
        await site.pool.execute(
            f"INSERT INTO {table} (workspace_id, run_id) VALUES ($1, $2)", site.workspace_id, run_id
        )
    return Case(partial(run_pass, site.pool), table, runs[0], table)


async def scan_events(site: Site) -> Case:
    return await _queue_runs(site, "pending_scan_events", backlogs.emit_scan_events)


async def run_summaries(site: Site) -> Case:
    return await _queue_runs(site, "pending_summary_runs", summaries.update_summaries)


async def target_summaries(site: Site) -> Case:
    ids = [await insert_target(site.pool, site.workspace_id, "domain", f"{name}.test") for name in "abc"]
    await site.call(rebuild_all)
    waiting = "target_summaries WHERE stale_since IS NOT NULL"
    return Case(partial(summaries.update_summaries, site.pool), "target_summaries", ids[0], waiting)


async def host_summaries(site: Site) -> Case:
    target_id = await insert_target(site.pool, site.workspace_id, "domain", "a.test")
    insert = """INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
                VALUES ($1, $2, $3, now(), now()) RETURNING id"""
    ids = [await site.pool.fetchval(insert, site.workspace_id, target_id, f"{name}.a.test") for name in "abc"]
    return Case(
        partial(summaries.update_summaries, site.pool), "host_summaries", ids[0], "pending_summary_hosts"
    )


async def daily_statistics(site: Site) -> Case:
    ids = [await insert_workspace(site.pool, name) for name in "abc"]
    await site.pool.execute("UPDATE workspaces SET created_at = '2020-01-01Z'")
    waiting = "workspaces WHERE id NOT IN (SELECT workspace_id FROM daily_statistics)"
    return Case(partial(summaries.update_summaries, site.pool), "daily_statistics", ids[0], waiting)


async def cron_tasks(site: Site) -> Case:
    ids = [await insert_workspace(site.pool, name) for name in "abc"]
    await site.call(
        register_kinds, [WorkKind(name="report", payload=Payload, cron="0 6 * * *", workspace="*")], "w"
    )
    await site.pool.execute("UPDATE work_kinds SET triggered_since = '2020-01-01Z'")
    waiting = "workspaces WHERE id NOT IN (SELECT workspace_id FROM work_items)"
    return Case(
        partial(site.call, enqueue_scheduled, datetime(2020, 1, 2, tzinfo=UTC)), "work_items", ids[0], waiting
    )


async def sweeps(site: Site) -> Case:
    queue = QueueHarness(site.pool, site.workspace_id)
    ids = await queue.add(item(1), item(2), item(3))
    await queue.cancel(*ids)
    await site.pool.execute("UPDATE work_items SET created_at = '2020-01-01Z', ended_at = '2020-01-01Z'")

    async def run_pass() -> None:
        async with open_sweep_harness(site.settings, site.pool) as harness:
            await harness.sweep(SweepPart.ENDED_WORK)

    return Case(run_pass, "work_item_archive", ids[0], "work_item_details")


async def dead_workers(site: Site) -> Case:
    queue = QueueHarness(site.pool, site.workspace_id)
    for worker in ("worker-a", "worker-b", "worker-c"):
        await queue.add(item(worker))
        with hold_lock(site.folder, worker):
            await queue.claim_one(worker)
    run_pass = partial(recover_dead_workers, site.pool, site.folder)
    return Case(run_pass, "work_items", "worker-a", "work_items WHERE lease_expires_at > now()")


async def worker_presence(site: Site) -> Case:
    ids = await site.add_workers()
    return Case(
        partial(site.call, disconnect_silent, 0), "workers", ids[0], "workers WHERE status = 'online'"
    )


async def gateway_polls(site: Site) -> Case:
    ids = await site.add_workers()
    polls = [
        WorkerPoll(*row) for row in await site.pool.fetch("SELECT id, incarnation, 'probe' FROM workers")
    ]
    waiting = "workers WHERE id NOT IN (SELECT worker_id FROM worker_polls)"
    return Case(partial(site.call, record_polls, polls), "worker_polls", ids[0], waiting)


async def gateway_poll_flags(site: Site) -> Case:
    case = await gateway_polls(site)
    await site.pool.execute("UPDATE workers SET not_polling = '{probe}', not_polling_since = now()")
    return Case(case.run_pass, "workers", case.bad, "workers WHERE not_polling <> '{}'")


async def lane_reports(site: Site) -> Case:
    counters = {lane: LaneCounters() for lane in ("audit", "projection", "projects")}

    async def run_pass() -> None:
        async with stream.open_client(site.settings.redis_url) as redis:
            await write_reports(site.pool, redis, counters)

    waiting = f"unnest(ARRAY{list(counters)}) name WHERE name NOT IN (SELECT lane FROM lane_reports)"
    return Case(run_pass, "lane_reports", "audit", waiting)


async def schedule_repair(site: Site) -> Case:
    definition = {"name": "n", "jobs": GATE}
    saved = [
        await site.post("schedules", name=name, cron="0 6 * * *", definition=definition) for name in "abc"
    ]
    await site.pool.execute("DELETE FROM commands")
    client = await temporal.connect(site.settings.temporal)
    waiting = "schedules s WHERE NOT EXISTS (SELECT FROM commands WHERE workflow_id ~ s.id::text)"
    return Case(partial(reconcile_schedules, site.pool, client), "commands", saved[0]["id"], waiting)


async def schedule_catch_up(site: Site) -> Case:
    case = await schedule_repair(site)
    await site.pool.execute(
        "UPDATE schedules SET spec = spec || $1, expected_at = now() - interval '2 hours'",
        {"cron": "0 * * * *", "catch_up_s": 3 * 3600},
    )
    waiting = "schedules WHERE id NOT IN (SELECT schedule_id FROM schedule_firings)"
    return Case(case.run_pass, "schedule_firings", case.bad, waiting)


async def step_warnings(site: Site) -> Case:
    runs = [await site.start(echo()) for _ in range(3)]
    await site.pool.execute("UPDATE run_steps SET warning = 'outdated'")
    waiting = "run_steps WHERE warning = 'outdated'"
    return Case(partial(site.call, warnings.review_all), "run_steps", runs[0], waiting)


async def workflow_registrations(site: Site) -> Case:
    specs = [WorkflowSpec(definition={"name": name, "jobs": GATE}) for name in ("toxic", "b", "c")]
    registrar = FakeWorker("worker", "shop", "1", ["shop"], specs)
    await site.call(registrar.renew)  # A deploy is atomic, but a heartbeat restores each workflow by itself.
    await site.pool.execute("DELETE FROM workflow_definitions WHERE release IS NOT NULL")
    waiting = (
        "workspace_releases, jsonb_object_keys(workflows) key "
        "WHERE key NOT IN (SELECT name FROM workflow_definitions)"
    )
    return Case(partial(site.call, registrar.renew), "workflow_definitions", "toxic", waiting)


async def bus_pruning(site: Site) -> Case:
    """Its units are two tables."""
    await site.pool.execute("""
INSERT INTO lane_inbox (lane, event_id, received_at) VALUES ('lane_inbox', uuidv7(), '2020-01-01Z');
INSERT INTO dead_letters (workspace_id, lane, event_id, bus_seq, type, subject, fields, attempts, error,
                          first_failed_at, created_at)
SELECT id, 'audit', uuidv7(), 1, 'job.failed', 'job/x', '{}', 5, 'no', now(), '2020-01-01Z'
FROM workspaces""")
    run_pass = partial(site.call, lambda conn: OutboxRelay(conn, Mock(), cap=1)._prune())
    waiting = "(SELECT FROM lane_inbox UNION ALL SELECT FROM dead_letters) kept"
    return Case(run_pass, "lane_inbox", "lane_inbox", waiting)


@pytest.mark.parametrize(
    "prepare",
    [
        task_steps,
        timeouts,
        bulk_operations,
        bulk_operations_on_runs,
        project_membership,
        scan_events,
        run_summaries,
        target_summaries,
        host_summaries,
        daily_statistics,
        cron_tasks,
        sweeps,
        dead_workers,
        worker_presence,
        gateway_polls,
        gateway_poll_flags,
        lane_reports,
        schedule_repair,
        schedule_catch_up,
        step_warnings,
        workflow_registrations,
        bus_pruning,
    ],
)
async def test_bad_unit_is_named_holds_up_no_other_and_ends_after_its_repair(
    site: Site, prepare: Callable[[Site], Awaitable[Case]]
) -> None:
    case = await prepare(site)

    async def count_waiting_after_a_pass() -> object:
        await case.run_pass()
        return await site.pool.fetchval(f"SELECT count(*) FROM {case.waiting}")

    async with site.poison(case.table, case.bad):
        for _ in range(3):  # Some loops take one unit per pass.
            waiting = await count_waiting_after_a_pass()
            await site.pool.execute("UPDATE parked_units SET retry_at = 'infinity'")
    check = await run_check(site.settings, "background work")

    assert waiting == 1
    assert len(await site.list_parked()) == 1
    assert check.level == "fail"
    assert str(case.bad) in check.detail
    assert "RaiseError: poisoned." in check.detail
    assert "row data" not in check.detail

    await site.pool.execute("UPDATE parked_units SET retry_at = now(); UPDATE commands SET due_at = now()")
    assert await count_waiting_after_a_pass() == 0
    assert await site.list_parked() == []


async def test_job_whose_item_is_rejected_fails_alone_with_its_reason(site: Site) -> None:
    names = [f"{number}{'x' * 900}" for number in range(20)]
    await site.start(echo() | {"config": {**dict.fromkeys(names, 1), "__runlane_defaults__": names}})
    await site.start(echo())
    is_settled = "SELECT (count(work_item_id), count(*) FILTER (WHERE status = 'failed')) = (1, 1) FROM jobs"

    async with running(partial(backlogs.run_task_steps, site.pool)):
        await until(lambda: site.pool.fetchval(is_settled))

    assert "could not be enqueued. Invalid" in await site.pool.fetchval(
        "SELECT e::text FROM job_error_logs e"
    )
    assert await site.list_parked() == []


async def test_parked_step_tells_its_run(site: Site) -> None:
    case = await task_steps(site)
    async with site.poison(case.table, case.bad):
        await case.run_pass()

    await site.call(warnings.review_all)

    warned = "SELECT array_agg(run_id::text) FROM run_steps WHERE warning ~ 'internal error'"
    assert await site.pool.fetchval(warned) == [case.bad]


async def test_bad_event_holds_up_only_later_events_with_its_key(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parking, "FIRST_DELAY", parking.MAX_DELAY)
    await save(site.caller, "orders", on="emitted:placed", jobs=GATE, key={"input": "customer"})
    for customer, order in [("ada", "toxic"), ("ada", "later"), ("bob", "other")]:
        await site.post("events", name="placed", data={"customer": customer, "order": order})

    async def start_runs() -> object:
        while await start_triggered(site.pool):
            pass
        return await site.pool.fetchval("SELECT array_agg(input ->> 'order' ORDER BY id) FROM job_histories")

    async with site.poison("job_histories", "toxic"):
        assert await start_runs() == ["other"]
    assert await site.list_parked() == [
        await site.pool.fetchval("SELECT min(id)::text FROM pending_triggers")
    ]

    await site.pool.execute("UPDATE parked_units SET retry_at = now()")
    assert await start_runs() == ["other", "toxic"]


async def test_unreadable_command_is_named_and_the_others_are_sent(site: Site) -> None:
    await site.pool.execute("INSERT INTO commands (kind, workflow_id) VALUES ('schedule', 'schedule/junk')")
    await site.call(commands.enqueue_start, site.workspace_id, uuid4())

    result = await relay_once(
        site.pool, await temporal.connect(site.settings.temporal), site.settings.dispatch_limits
    )

    assert result.done == 1
    assert await site.list_parked() == ["schedule schedule/junk"]


async def test_unreadable_schedule_is_named_and_the_others_are_repaired(site: Site) -> None:
    case = await schedule_repair(site)
    await site.pool.execute(
        "UPDATE schedules SET spec = spec || $2 WHERE id = $1", case.bad, {"time_zone": "Gone/Zone"}
    )

    await case.run_pass()

    assert await site.pool.fetchval(f"SELECT array_agg(id::text) FROM {case.waiting}") == [case.bad]
    assert await site.list_parked() == [case.bad]


async def test_queue_worker_sweeps_past_a_bad_item(site: Site) -> None:
    case = await sweeps(site)
    async with site.poison(case.table, case.bad), asyncio.TaskGroup() as group:
        sweeping = group.create_task(_sweep_forever(site.pool, 60))
        await until(site.list_parked)
        sweeping.cancel()

    assert await site.pool.fetchval(f"SELECT array_agg(item_id) FROM {case.waiting}") == [case.bad]


async def test_bad_item_costs_no_other_its_lease_or_result(site: Site, work_runner: RunnerHarness) -> None:
    bad = await work_runner.enqueue("block")
    good = await work_runner.enqueue("block")
    async with work_runner.executor(total=2) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin", 2)
        lease = (await work_runner.queue.row(good))["lease_expires_at"]
        async with site.poison("work_items", bad):
            await executor._renewer._try_renew_all()
            assert (await work_runner.queue.row(good))["lease_expires_at"] > lease
            work_runner.gate.touch()
            await work_runner.wait_for_status(good, "done")
            await until(
                lambda: site.pool.fetchval("SELECT true FROM parked_units WHERE loop = 'work results'")
            )

    assert set(await site.list_parked()) == {str(bad)}


async def test_bad_attempt_costs_no_other_its_usage_or_log(site: Site, work_runner: RunnerHarness) -> None:
    bad = await work_runner.enqueue("block")
    good = await work_runner.enqueue("block")
    async with work_runner.executor(total=2) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin", 2)
        async with site.poison("work_attempts", bad):
            for each in executor._renewer._items:
                each.reported_usage = {"tokens": 1}
                each.log.add("INFO", "test", "Working")
            await executor._renewer._try_renew_all()
            parked = {(each.loop, each.unit) for each in await site.call(parking.list_parked)}
            saved = await site.pool.fetchval(
                "SELECT array_agg(item_id) FROM work_attempts WHERE usage ? 'tokens' AND log ~ 'Working'"
            )
        work_runner.gate.touch()

    assert saved == [good]
    assert parked >= {("work usage", str(bad)), ("work logs", str(bad))}


@pytest.mark.parametrize("is_expired", [False, True])
async def test_item_that_cannot_be_claimed_or_recovered_holds_up_no_other(
    site: Site, work_runner: RunnerHarness, monkeypatch: pytest.MonkeyPatch, is_expired: bool
) -> None:
    monkeypatch.setattr(parking, "FIRST_DELAY", parking.MAX_DELAY)
    bad = await work_runner.enqueue("block")
    good = await work_runner.enqueue("block")
    work_runner.gate.touch()
    if is_expired:
        leases = {(await work_runner.queue.row(bad))["kind"]: timedelta(minutes=1)}
        await site.call(claim_items, WorkClaimRequest("dead", {"general": 2}, leases))
        await work_runner.queue.expire_leases()

    async with work_runner.executor(total=2) as executor:
        async with site.poison("work_attempts", bad):
            assert [await executor.claim("general") for _ in range(2)] == [0, 1]
            await work_runner.wait_for_status(good, "done")
        assert await site.list_parked() == [str(bad)]
        assert await executor.claim("general") == 0
        assert executor._agendas["general"].find_delay() > timedelta(0)

        await site.pool.execute("UPDATE parked_units SET retry_at = now()")
        await executor.claim("general")
        await work_runner.wait_for_status(bad, "done")

    assert await site.list_parked() == []
    assert await work_runner.queue.outcomes(good) == ["expired"] * is_expired + ["done"]


async def test_statement_that_fails_without_any_unit_parks_none(site: Site) -> None:
    with pytest.raises(asyncpg.UndefinedTableError):
        await site.call(parking.park_failing, LOOP, [1, 2], lambda conn, _: conn.execute("TABLE missing"))

    assert await site.list_parked() == []


async def test_unreadable_event_holds_up_only_its_workspace_which_keeps_its_order(
    site: Site, redis: Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parking, "FIRST_DELAY", parking.MAX_DELAY)
    bad, good = [await insert_workspace(site.pool, name) for name in "ab"]
    events = [cancelled(each) for each in (bad, good, bad, good, bad)]
    await produce(site.pool, events[:1])
    first = await site.pool.fetchval("SELECT max(id) FROM outbox_batches")
    damage = "UPDATE outbox_batches SET events = json_build_array(events) WHERE id = $1"
    await site.pool.execute(damage, first)

    async with site.pool.acquire() as conn:
        relay = OutboxRelay(conn, stream.StreamPublisher(redis, cap=100), cap=100)
        for event in events[1:4]:
            await produce(site.pool, [event])
            for _ in range(3):  # The watermark passes the waiting events.
                await relay.run_once()
        assert await site.list_parked() == [str(bad)]

        await site.pool.execute("UPDATE outbox_batches SET events = events -> 0 WHERE id = $1", first)
        await site.pool.execute("UPDATE parked_units SET retry_at = now()")
        await produce(site.pool, events[4:])
        assert await relay.run_once() == 3
        published = await outbox.read(conn, 1, 100, 100)

    ids = [each.envelope.id for each in published if each.envelope.workspace_id in (bad, good)]
    assert ids == [events[index].id for index in (1, 3, 0, 2, 4)]
    assert await site.list_parked() == []


async def test_gateway_learns_of_other_workers_beside_a_bad_one(site: Site) -> None:
    ids = await site.add_workers()
    cache = WorkerCache(site.pool, b"pepper")
    others = [await cache._load_entry(each) for each in ids[1:]]
    cache._entries[ids[0]] = Mock(update=Mock(side_effect=KeyError("bug")))
    await site.pool.execute("UPDATE workers SET version = 'next'")

    await cache._refresh_many(ids)

    assert [each and each.state and each.state.worker.version for each in others] == ["next", "next"]
    assert await site.list_parked() == [str(ids[0])]


async def test_listener_goes_on_after_a_handler_raises_and_names_its_channel(site: Site) -> None:
    handled = {"good": asyncio.Event()}
    connected = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        listener = group.create_task(
            listen_forever(site.pool, {"news": lambda text: handled[text].set()}, on_connect=connected.set)
        )
        await connected.wait()
        for text in ["bad"] * parking.MIN_LOOP_FAILURES + ["good"]:
            await site.pool.execute("SELECT pg_notify('news', $1)", text)
        await until(handled["good"].is_set)
        listener.cancel()

    check = await run_check(site.settings, "background work")
    assert "'listener of news' fails: KeyError: 'bad'" in check.detail


async def test_failing_filter_ends_only_its_own_stream(pool: Pool, workspace_id: UUID) -> None:
    class BrokenFilter(FeedFilter):
        async def select(self, *_args: object, **_kwargs: object) -> list[FeedItem]:
            raise KeyError("bug")

    hub = FeedHub(pool, BUS_FEED)
    async with (
        hub.subscribe(BrokenFilter(workspace_id, None, EventFilter())) as bad,
        hub.subscribe(FeedFilter(workspace_id, None, EventFilter())) as good,
    ):
        await sequence_events(pool, [cancelled(workspace_id)])
        await until(good.items.qsize)

        assert isinstance(good.items.get_nowait(), FeedItem)
        assert bad.items.get_nowait() is CloseReason.RESYNC


@pytest.mark.parametrize(
    ("error", "failures", "level"),
    [
        (Invalid("Refused."), 3, "fail"),
        (KeyError("bug"), 3, "fail"),
        (KeyError("bug"), 1, "ok"),
        (ConnectionError(), 3, "ok"),
    ],
)
async def test_no_error_ends_a_loop_and_one_that_keeps_failing_is_named(
    pool: Pool,
    settings: Settings,
    monkeypatch: pytest.MonkeyPatch,
    error: Exception,
    failures: int,
    level: str,
) -> None:
    monkeypatch.setattr(outages, "INITIAL_RETRY_DELAY", timedelta(milliseconds=1))
    errors = [error] * failures

    async def run(stop: asyncio.Event) -> None:
        if errors:
            raise errors.pop()
        stop.set()

    await supervise("relay", run, asyncio.Event(), pool)

    check = await run_check(settings, "background work")
    assert check.level == level
    assert ("'relay' fails" in check.detail) == (level == "fail")


@pytest.mark.parametrize(
    "outage",
    [
        "SELECT pg_terminate_backend(pg_backend_pid())",
        "SET TRANSACTION READ ONLY",
        "DO $$ BEGIN RAISE disk_full; END $$",
        "DO $$ BEGIN RAISE deadlock_detected; END $$",
        Unavailable("The object storage is down."),
    ],
)
async def test_outage_parks_nothing(pool: Pool, outage: str | Exception) -> None:
    async def act(conn: Connection, _units: Sequence[int]) -> None:
        if isinstance(outage, Exception):
            raise outage
        await conn.execute(outage)

    with pytest.raises((Unavailable, *DRIVER_ERRORS)):
        async with pool.acquire() as conn, parking.isolate(conn, LOOP, 1):
            await act(conn, [1])
    with pytest.raises((Unavailable, *DRIVER_ERRORS)):
        async with pool.acquire() as conn:
            await parking.isolate_batch(conn, LOOP, [1, 2], act)

    assert not await pool.fetch("TABLE parked_units")


async def test_delay_is_bounded_and_a_unit_that_is_gone_is_forgotten(pool: Pool) -> None:
    async with pool.acquire() as conn:
        for _ in range(12):
            await parking.park(conn, LOOP, 1, KeyError("bug"))
        assert (
            parking.FIRST_DELAY
            < await conn.fetchval("SELECT retry_at - now() FROM parked_units")
            <= parking.MAX_DELAY
        )
        assert await parking.list_parked(conn)

        await conn.execute("UPDATE parked_units SET expires_at = expires_at - interval '3 minutes'")

        assert not await parking.list_parked(conn)
