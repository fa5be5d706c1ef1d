"""Work that does not get done is named with its last error, to its own workspace. Waiting is no problem."""

import asyncio
from datetime import timedelta
from pathlib import Path
from uuid import UUID

import pytest

from api.health import checks
from api.health.model import list_failures
from api.health.monitor import HealthMonitor
from api.health.workspace_problems import find_workspace_problems
from lanes.tasks.triggers import start_triggered
from runlane.db.connection import Pool
from runlane.inventory.sources.model import SourceKind
from runlane.registry.lifecycle.blocked_reasons import BlockCode, BlockedReason
from runlane.registry.lifecycle.pending_reason import describe_disabled_tool
from runlane.registry.runs.advance import AdvanceRequest
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane.workspaces import api_keys
from runlane_sdk import Payload, WorkKind
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import signed_in, text_of
from tests.support.factories import INSERT_DEAD_LETTERS, insert_pending_run, insert_workspace
from tests.support.guards import supposing
from tests.support.health import run_check
from tests.support.registry.run_changes import advance_run
from tests.support.registry.triggers import save
from tests.support.scanner.scan_host import enroll
from tests.support.waiting import until
from tests.support.work.work_queue_harness import KIND, QueueHarness, item
from tests.support.work.work_runner_harness import run_worker

pytestmark = pytest.mark.integration

GATE = {"gate": {"run": "approval"}}
ADD_WORKER = """INSERT INTO work_kinds (name, spec, registered_at, worker, modules, lanes, live_until)
                VALUES ($1, '{}', now(), $2, '{}', '{}', 'infinity')"""
AGE_ITEMS = "UPDATE work_items SET created_at = now() - interval '1 h', run_after = now() - interval '1 h'"


async def describe(pool: Pool) -> str:
    async with pool.acquire() as conn:
        return "\n".join(each.describe() for each in await find_workspace_problems(conn))


async def post(caller: Caller, path: str, **body: object) -> str:
    response = await caller.http.post(f"/v1/{path}", json=body)
    assert response.is_success, response.text
    return str(response.json().get("id"))


async def advance_runs(pool: Pool, *, is_late: bool) -> None:
    """Do what the open runs' workflows would. If it `is_late`, their approvals time out."""
    adopt = """UPDATE job_histories SET status = 'running', owner = 'test', owner_started_at = now(),
               started_at = now() WHERE closed_at IS NULL RETURNING id"""
    async with pool.acquire() as conn, conn.transaction():
        for (run_id,) in await conn.fetch(adopt):
            await advance_run(conn, AdvanceRequest(run_id, "test"))
            if is_late:
                await conn.execute("UPDATE jobs SET due_at = now() WHERE run_id = $1", run_id)
                await advance_run(conn, AdvanceRequest(run_id, "test"))


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


@pytest.fixture
async def schedule(caller: Caller) -> str:
    await save(caller, "billing", jobs=GATE)
    return "schedules/" + await post(
        caller, "schedules", name="nightly", definition="billing", cron="0 2 * * *"
    )


async def test_schedule_that_cannot_start_is_named_until_it_does(
    pool: Pool, caller: Caller, schedule: str
) -> None:
    await pool.execute("UPDATE workflow_definitions SET body = body || $1", {"inputs": {"amount": "integer"}})
    await post(caller, f"{schedule}/run")
    problem = await describe(pool)
    await pool.execute("UPDATE workflow_definitions SET body = body - 'inputs'")
    await post(caller, f"{schedule}/run")

    assert problem.startswith("The schedule nightly completes no runs")
    assert "amount" in problem
    assert not await describe(pool)


async def test_schedule_whose_run_failed_is_named_until_it_is_paused(
    pool: Pool, caller: Caller, schedule: str
) -> None:
    await post(caller, f"{schedule}/run")
    await advance_runs(pool, is_late=True)
    assert "Step gate failed: Nobody approved" in await describe(pool)

    await post(caller, f"{schedule}/pause")
    assert not await describe(pool)


@pytest.mark.parametrize(
    ("status", "reason", "cause"),
    [("skipped", "out_of_scope", "is excluded"), ("completed", "unresolved", "does not resolve")],
)
async def test_schedule_that_scans_nothing_is_named_until_one_host_is_scanned(
    pool: Pool, caller: Caller, schedule: str, status: str, reason: str, cause: str
) -> None:
    await post(caller, f"{schedule}/run")
    run_id = await insert_pending_run(pool, caller.workspace_id, jobs=2)
    async with supposing(pool, "UPDATE job_histories SET status = 'completed', closed_at = now()") as conn:
        await conn.execute("UPDATE schedule_firings SET run_id = $1", run_id)
        await conn.execute("UPDATE jobs SET status = $1, reason = $2, completed_at = now()", status, reason)
        (problem,) = await find_workspace_problems(conn)
        assert f"scanned nothing, because its target {cause}" in problem.detail
        assert "Last success" not in problem.detail

        job_id = await conn.fetchval("SELECT id FROM jobs WHERE run_id = $1", run_id)
        await conn.execute("UPDATE jobs SET status = 'completed', reason = NULL WHERE id = $1", job_id)
        assert not await find_workspace_problems(conn)


async def test_overlap_is_a_problem_only_behind_a_run_that_gets_nowhere(
    pool: Pool, caller: Caller, schedule: str
) -> None:
    for _ in range(3):
        await post(caller, f"{schedule}/run")
    await advance_runs(pool, is_late=False)
    assert not await describe(pool)

    await pool.execute("UPDATE job_histories SET created_at = now() - interval '1 day'")
    assert "is still open (step gate awaits approval)" in await describe(pool)


@pytest.mark.parametrize(
    ("step", "cause"),
    [({"run": "receive"}, "(step hold awaits a value)"), ({"run": "wait", "config": {"duration": "2d"}}, "")],
)
async def test_run_that_holds_up_others_is_named_unless_it_waits_for_a_time(
    pool: Pool, caller: Caller, step: dict[str, object], cause: str
) -> None:
    await save(caller, "orders", on="emitted:placed", key="stock", jobs={"hold": step})
    await save(caller, "billing", jobs={"hold": step})
    schedule_id = await post(caller, "schedules", name="nightly", definition="billing", cron="0 2 * * *")
    for _ in range(3):
        await post(caller, "events", name="placed", data={})
        await post(caller, f"schedules/{schedule_id}/run")
    while await start_triggered(pool):
        pass
    await advance_runs(pool, is_late=False)
    await pool.execute("UPDATE pending_triggers SET queued_at = now() - interval '1 day'")
    assert not await describe(pool)  # The line moves.

    await pool.execute("UPDATE job_histories SET created_at = now() - interval '1 day'")
    problems = (await describe(pool)).splitlines()

    expected = ["The schedule nightly completes no runs", "Events for orders start no runs"] if cause else []
    assert [each.partition(":")[0] for each in problems if cause in each] == expected


@pytest.mark.parametrize(("cron", "is_named"), [("*/5 * * * *", True), ("0 6 * * *", False)])
async def test_long_periodic_item_is_named_once_a_time_is_skipped(
    queue: QueueHarness, cron: str, is_named: bool
) -> None:
    async with queue.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, [WorkKind(name="tick", payload=Payload, cron=cron)], "w1")
    await queue.add(item(label="cron/tick"))
    hanging = await queue.claim_one()
    assert not await describe(queue.pool)

    await queue.pool.execute(AGE_ITEMS)
    assert (f"Its item {hanging.id} is still running" in await describe(queue.pool)) is is_named

    await queue.complete(hanging)
    assert not await describe(queue.pool)


@pytest.mark.parametrize("ending", ["failed", "cancelled"])
async def test_item_is_named_if_its_dependency_will_not_finish(queue: QueueHarness, ending: str) -> None:
    needed_id, waiting_id = await queue.add(item(1), item(2, after=(0,)))
    await queue.pool.execute(AGE_ITEMS)
    needed = await queue.claim_one()
    assert not await describe(queue.pool)

    await (queue.fail(needed) if ending == "failed" else queue.cancel(needed_id))
    await queue.pool.execute("UPDATE work_items SET ended_at = ended_at - interval '2 min'")
    assert f"They need item {needed_id} of {KIND}, which is {ending}" in await describe(queue.pool)

    await queue.cancel(waiting_id)
    assert not await describe(queue.pool)


async def test_trigger_is_named_after_three_failed_runs(pool: Pool, caller: Caller) -> None:
    await save(caller, "orders", on="emitted:placed", jobs=GATE)
    for _ in range(3):
        assert not await describe(pool)
        await post(caller, "events", name="placed", data={})
        await start_triggered(pool)
        await advance_runs(pool, is_late=True)

    assert "The trigger of orders completes no runs: Step gate failed" in await describe(pool)


@pytest.mark.parametrize("transient", [True, False])
async def test_task_is_named_from_its_third_failure_until_a_success(
    queue: QueueHarness, transient: bool
) -> None:
    await queue.add(*map(item, range(5)))
    first, *failing, last = (each.ref for each in await queue.claim(5))
    await queue.complete(first)
    for ref in failing:
        assert not await describe(queue.pool)
        await queue.fail(ref, transient=transient)
    assert f"The task {KIND} keeps failing: it broke. Last success: " in await describe(queue.pool)

    await queue.complete(last)
    assert not await describe(queue.pool)


async def test_periodic_task_is_named_after_one_failed_item(queue: QueueHarness) -> None:
    await queue.add(item(label=f"cron/{KIND}"))
    await queue.fail(await queue.claim_one())

    assert "it broke" in await describe(queue.pool)


async def test_task_that_has_snoozed_since_its_failure_is_not_named(queue: QueueHarness) -> None:
    await queue.add(item())
    await queue.fail(await queue.claim_one(), transient=True)
    await queue.pool.execute("UPDATE work_items SET created_at = now() - interval '4 days'")
    assert "keeps failing" in await describe(queue.pool)

    await queue.snooze(await queue.claim_one())

    assert not await describe(queue.pool)


async def test_backlog_is_a_problem_only_while_nothing_ends(queue: QueueHarness) -> None:
    await queue.pool.execute(ADD_WORKER, KIND, "w1")
    await queue.add(*map(item, range(3)))
    hanging = await queue.claim_one()
    assert not await describe(queue.pool)

    await queue.pool.execute(AGE_ITEMS)
    assert f"wait behind item {hanging.id}" in await describe(queue.pool)

    await queue.complete(hanging)
    assert not await describe(queue.pool)


async def test_queue_that_no_worker_serves_is_named(queue: QueueHarness, settings: Settings) -> None:
    await queue.add(item(kind="mail", queue="emails"))
    await queue.pool.execute(AGE_ITEMS)
    assert "takes the due items of mail" in (await run_check(settings, "work queue")).detail

    await queue.pool.execute(ADD_WORKER, "mail", "w1")
    await queue.pool.execute("UPDATE work_kinds SET lanes = '{general}'")
    detail = (await run_check(settings, "work queue")).detail
    assert ("serves the queue emails" in detail, "without --app" in detail) == (True, False)

    await queue.add(item(kind="sync_tickets"))
    await queue.pool.execute(AGE_ITEMS)
    assert "without --app" in (await run_check(settings, "work queue")).detail


async def test_worker_that_can_no_longer_import_its_tasks_is_named(
    queue: QueueHarness, settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.applications.HEARTBEAT_INTERVAL", timedelta(milliseconds=100))
    (tmp_path / "shop.py").write_text("import vendor, runlane_sdk\n@runlane_sdk.task\ndef mail(n: int): ...")
    (tmp_path / "vendor.py").touch()
    loaded = settings.model_copy(
        update={"work_apps": "shop", "work_app_dir": tmp_path, "state_dir": tmp_path}
    )
    stop = asyncio.Event()

    async with asyncio.TaskGroup() as group:
        group.create_task(run_worker(loaded, stop))
        await until(lambda: queue.pool.fetch("SELECT FROM work_kinds"))
        (tmp_path / "vendor.py").unlink()
        await queue.add(item(1, kind="shop.mail"))
        await until(lambda: queue.pool.fetch("SELECT FROM parked_units"))
        assert "No module named 'vendor'" in (await run_check(settings, "background work")).detail

        (tmp_path / "vendor.py").touch()
        await until(lambda: queue.pool.fetchval("SELECT count(*) = 0 FROM parked_units"))
        stop.set()


async def test_item_that_every_worker_refuses_is_named(queue: QueueHarness) -> None:
    await queue.pool.execute(ADD_WORKER, KIND, "w1")
    await queue.add(item(1), item(2))
    await queue.complete(await queue.claim_one())
    await queue.pool.execute(AGE_ITEMS + ", refused_by = '{w1}'")
    await queue.pool.execute("UPDATE work_item_details SET last_error = 'amount is missing'")
    assert "No running worker accepts its items. amount is missing" in await describe(queue.pool)

    await queue.pool.execute(ADD_WORKER, KIND, "w2")
    assert not await describe(queue.pool)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ("failures = 1, failing_since = now()", ""),
        ("failures = 1, failing_since = now() - interval '2 min'", "HTTP 401"),
        ("status = 'disabled', disabled_reason = 'failing'", "It was disabled. HTTP 401"),
        ("status = 'disabled', disabled_reason = 'manual'", ""),
        ("poll_error = 'HTTP 403'", "Its tickets cannot be read. HTTP 403"),
    ],
)
async def test_integration_is_named_with_its_last_error(
    pool: Pool, workspace_id: UUID, change: str, cause: str
) -> None:
    await pool.execute(
        """WITH i AS (
             INSERT INTO integrations (workspace_id, kind, name, config) VALUES ($1, 'webhook', 'hook', '{}')
             RETURNING id
           ), d AS (
             INSERT INTO deliveries (workspace_id, integration_id, event_id, type, subject, sequence, body,
                                     attempts, error, state, ended_at)
             SELECT $1, id, uuidv7(), 'job.failed', 'job/x', 1, '{}', 1, 'Skipped', 'skipped', now() FROM i
             RETURNING id)
           INSERT INTO delivery_attempts (workspace_id, delivery_id, attempt, outcome, error, duration_ms)
           SELECT $1, id, 1, 'refused', 'HTTP 401', 1 FROM d""",
        workspace_id,
    )
    await pool.execute(f"UPDATE integrations SET {change}")  # noqa: S608

    expected = cause and f"The integration hook does not work: {cause}. Repair the cause, and test it."
    assert await describe(pool) == expected


async def test_source_is_named_with_the_error_of_its_sync(queue: QueueHarness) -> None:
    await queue.pool.execute(
        """INSERT INTO sources
             (workspace_id, name, kind, url, zones, regions, create_targets, interval_hours, item_id)
           VALUES ($1, 'dns', $2, 'https://dns.test', '{}', '{}', false, 6, $3)""",
        queue.workspace_id,
        SourceKind.ZONE_FILE,
        *await queue.add(item()),
    )
    assert not await describe(queue.pool)

    await queue.fail(await queue.claim_one())
    assert "The source dns does not sync: it broke" in await describe(queue.pool)


async def block_runs(pool: Pool, code: BlockCode, text: str) -> None:
    reasons = [BlockedReason(code, "only", text)]
    await pool.execute("UPDATE job_histories SET blocked_reasons = $1", reasons)


async def test_scan_that_waits_for_a_disabled_tool_is_named(pool: Pool, workspace_id: UUID) -> None:
    await insert_pending_run(pool, workspace_id, jobs=1)
    await block_runs(pool, BlockCode.TOOL_DISABLED, describe_disabled_tool("noop"))
    async with supposing(pool, "UPDATE tools SET enabled = false WHERE id = 'noop'") as conn:
        (problem,) = await find_workspace_problems(conn)

    assert problem.summary == "Scans wait for the tool noop"


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (BlockCode.PAUSED, "paused"),
        (BlockCode.HOSTS_PAUSED, "hosts paused: audit"),
        (BlockCode.BLACKOUT, "blackout until 2099-01-01 00:00:00 UTC"),
    ],
)
async def test_held_run_is_named_after_three_days(
    pool: Pool, workspace_id: UUID, code: BlockCode, reason: str
) -> None:
    await insert_pending_run(pool, workspace_id, jobs=1)
    await block_runs(pool, code, reason)
    hold = "UPDATE job_histories SET created_at = created_at - interval '2 days'"
    await pool.execute(hold)
    assert not await describe(pool)

    await pool.execute(hold)
    assert f"have been held for days: {reason}" in await describe(pool)


@pytest.mark.parametrize(
    ("limit", "days", "cause"),
    [(KIND, 2, ""), ("shared/own", 2, ""), (KIND, 4, "A rate limit"), ("shared/other", 2, "finish nothing")],
)
async def test_only_its_own_rate_limit_excuses_a_task_and_only_for_days(
    queue: QueueHarness, limit: str, days: int, cause: str
) -> None:
    pool = queue.pool
    await queue.add(item())
    await pool.execute(ADD_WORKER, KIND, "w1")
    await pool.execute("UPDATE work_kinds SET spec = $1", {"limits": [{"name": "own"}]})
    await pool.execute(
        "INSERT INTO work_starts (workspace_id, token, limit_name, expires_at) "
        "VALUES ($1, $1, $2, 'infinity')",
        queue.workspace_id,
        limit,
    )
    await pool.execute(AGE_ITEMS.replace("1 h", f"{days} days"))

    problem = await describe(pool)

    assert cause in problem if cause else not problem


async def test_one_failure_is_enough_if_its_retry_takes_days(queue: QueueHarness) -> None:
    await queue.add(item())
    await queue.fail(await queue.claim_one(), transient=True)
    assert not await describe(queue.pool)

    await queue.pool.execute("UPDATE work_items SET created_at = now() - interval '4 days'")
    assert "it broke" in await describe(queue.pool)


async def test_dead_letters_are_one_problem(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute(INSERT_DEAD_LETTERS, workspace_id, "audit", "job.failed", 3)

    assert (await describe(pool)).count("The audit lane has given up on events: ValueError: no") == 1


async def test_offline_worker_of_a_tenant_is_reported_only_to_that_tenant(
    api: ApiHarness, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "HEALTH_CHECKS", checks.QUEUE_CHECKS)
    pool = api.pool
    monitor: HealthMonitor = api.app.state.resources.health
    tenant_id = await insert_workspace(pool, "tenant")
    await enroll(pool, tenant_id)
    await pool.execute("""UPDATE workers SET status = 'offline';
        INSERT INTO api_replicas VALUES ('a', now(), 'infinity');
        INSERT INTO gateway_replicas VALUES ('a', now(), 'infinity')""")

    async with signed_in(api, workspace_id) as operator, signed_in(api, tenant_id, "admins", "ann") as tenant:
        for _ in range(3):
            await monitor.refresh()
        assert "is offline" in text_of(await tenant.open("/"))
        assert "is offline" not in text_of(await operator.open("/"))
        assert "Workspace tenant: A scan worker is unavailable" in text_of(await operator.open("/health"))

    (notification,) = await pool.fetch("SELECT workspace_id, title FROM notifications")
    (event,) = await pool.fetch("SELECT data FROM outbox WHERE type = 'health.failed'")
    assert notification["workspace_id"] == tenant_id
    assert "is offline" in notification["title"]
    assert not event["data"].get("description")
    assert not list_failures([*monitor.results, await run_check(settings, "scan workers")])


async def test_expired_key_is_named_from_its_next_use_until_it_is_revoked(
    pool: Pool, caller: Caller, settings: Settings
) -> None:
    new = api_keys.NewKey(workspace_id=caller.workspace_id, name="shop", permissions=["runs:read"])
    async with pool.acquire() as conn, conn.transaction():
        key = await api_keys.create_key(conn, new, settings.key_pepper.get_secret_value().encode())

    async def call_with(secret: str) -> int:
        return (await caller.http.get("/v1/runs", headers={"Authorization": f"Bearer {secret}"})).status_code

    assert await call_with(key.plaintext) == 200
    await pool.execute(
        """UPDATE api_keys SET created_at = now() - interval '3 h', last_used_at = now() - interval '2 h',
           expires_at = now() - interval '1 h' WHERE name = 'shop'"""
    )
    assert await call_with(key.plaintext[:-8] + "x" * 8) == 401
    assert not await describe(pool), "neither expiry alone nor a guessed secret is a problem"

    assert await call_with(key.plaintext) == 401
    assert (await describe(pool)).startswith("Requests with the API key shop are refused")

    async with pool.acquire() as conn, conn.transaction():
        await api_keys.revoke_key(conn, key.key_id)
    assert await call_with(key.plaintext) == 401
    assert not await describe(pool)


@pytest.mark.usefixtures("caller")
@pytest.mark.parametrize("is_single_use", [True, False])
async def test_used_invitation_is_no_expired_key(pool: Pool, is_single_use: bool) -> None:
    use_up = "UPDATE api_keys SET is_single_use = $1, expires_at = created_at, last_used_at = now()"
    await pool.execute(use_up, is_single_use)

    assert bool(await describe(pool)) is not is_single_use
