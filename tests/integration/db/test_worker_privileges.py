# ruff: noqa: S608  # SQL interpolates only the names of tables and columns.
"""What a step can do with its worker's credential. Each privilege must be on a list here, with its reason."""

import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID, uuid4

import asyncpg
import pytest

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.db import parking
from runlane.db.connection import Pool, encode_json, open_connection
from runlane.db.listener import listening, notify_servers
from runlane.inventory.lists import task_functions
from runlane.maintenance.heartbeats import send_heartbeat
from runlane.registry.runs import input_validation
from runlane.work.applications import register_kinds
from runlane.work.functions import CallContext
from runlane.work.model import WorkClaimRequest
from runlane.work.registry import load_peer_kinds
from runlane_sdk import Workflow
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk.kinds import OpenPayload, WorkKind
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.seed import seed_workspace
from tests.support.databases import Database
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo
from tests.support.waiting import until
from tests.support.work.single_claims import claim_items
from tests.support.work.worker_credentials import grant_credential, open_worker_pool

pytestmark = pytest.mark.integration

ALLOWED: Final = {
    # A worker claims, renews and reports items, and enqueues follow-ups.
    "work_items": "SELECT INSERT UPDATE",
    "work_item_edges": "SELECT INSERT UPDATE",
    "work_attempts": "SELECT INSERT UPDATE DELETE",
    "work_starts": "SELECT INSERT DELETE",
    "work_dead_letters": "SELECT INSERT",
    "pauses": "SELECT",
    # With PostgreSQL alone, it also archives them.
    "work_item_details": "SELECT INSERT UPDATE DELETE",
    "work_item_archive": "SELECT INSERT",
    # It publishes the events of items and tasks, and queues the runs that subscribe to them.
    "outbox_batches": "INSERT",
    "pending_triggers": "INSERT",
    "workflow_definitions": "SELECT",
    # It says what it has loaded, that it is alive and what fails, and reads the API's answer.
    "work_kinds": "SELECT INSERT UPDATE DELETE",
    "release_workers": "SELECT INSERT UPDATE",
    "process_heartbeats": "SELECT INSERT UPDATE DELETE",
    "parked_units": "SELECT INSERT UPDATE DELETE",
    **dict.fromkeys(("worker_releases", "workspace_releases", "release_tasks"), "SELECT"),
    **dict.fromkeys(("workspaces", "alembic_version"), "SELECT"),
    # A step reads its run. The first one stores the validated input, and a newer release its defaults.
    "job_histories": "SELECT UPDATE",
    **dict.fromkeys(("jobs", "job_error_logs", "run_steps", "run_needs", "sent_values"), "SELECT"),
    # It stores a conversion's output, and replaces one that no attempt has used.
    "conversions": "SELECT INSERT UPDATE DELETE",
    # It reads the large values that it takes, and stores a large result.
    **dict.fromkeys(("large_values", "large_value_holders"), "SELECT INSERT"),
    # A task lists hosts, services and findings, with the names of the findings' assignees.
    **dict.fromkeys(("targets", "projects", "project_assets", "assets", "asset_addresses"), "SELECT"),
    **dict.fromkeys(("host_marks", "ports", "asset_services", "technologies", "service_checks"), "SELECT"),
    **dict.fromkeys(("run_observations", "vulnerabilities", "finding_locations", "members"), "SELECT"),
    **dict.fromkeys(("host_summaries", "pending_summary_hosts", "run_targets", "run_hosts"), "SELECT"),
}
ONLY_COLUMNS: Final = {
    ("job_histories", "UPDATE"): {"validation", "added_defaults"},
    ("work_kinds", "UPDATE"): {"worker", "live_until", "workspace_ids", "full_slots"},
    ("members", "SELECT"): {"id", "workspace_id", "subject"},
    ("workspaces", "SELECT"): {"id", "name", "created_at", "deleted_at"},
    ("release_workers", "SELECT"): {"worker", "live_until", "answered_at", "refusal"},
    ("release_workers", "UPDATE"): {"live_until", "reload_notice"},
    ("release_workers", "INSERT"): {"worker", "workspace_ids", "code", "is_forced", "live_until"},
}

_IS_RUNLANES: Final = "NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)"
_RELATIONS: Final = f"""
SELECT oid, oid::regclass::text AS name, relkind = 'S' AS is_sequence, relrowsecurity,
  ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
          AND attgenerated = '' AND attidentity = '' ORDER BY attnum) AS columns
FROM pg_class c WHERE relnamespace {_IS_RUNLANES} AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
"""


@dataclass(frozen=True)
class Step:
    """A session with the credential of one workspace."""

    pool: Pool

    async def is_refused(self, statement: str, *arguments: object) -> bool:
        """Try a statement, and undo it."""
        async with self.pool.acquire() as conn:
            await (transaction := conn.transaction()).start()
            try:
                await conn.execute(statement, *arguments)
            except asyncpg.InsufficientPrivilegeError:
                return True
            finally:
                await transaction.rollback()
        return False


@pytest.fixture
async def step(api: ApiHarness, caller: Caller) -> AsyncIterator[Step]:
    async with await open_worker_pool(api.settings.database_url, "staging", [caller.workspace_id]) as pool:
        yield Step(pool)


async def test_credential_has_only_the_listed_privileges(step: Step, pool: Pool) -> None:
    granted: dict[tuple[str, str], set[str]] = {}
    for oid, name, is_sequence, has_row_security, columns in await pool.fetch(_RELATIONS):
        if is_sequence:
            assert await step.is_refused(f"SELECT nextval('{name}')"), name
            assert await step.is_refused(f"SELECT * FROM {name}"), name
            continue
        for privilege in ("SELECT", "INSERT", "UPDATE", "REFERENCES"):
            allowed = await pool.fetchval(
                """SELECT array_agg(name) FROM unnest($2::text[]) name
                   WHERE has_column_privilege('runlane_worker_staging', $1::oid, name, $3)""",
                *(oid, columns, privilege),
            )
            granted |= {(name, privilege): set(allowed)} if allowed else {}
        for privilege in ("DELETE", "TRUNCATE", "TRIGGER", "MAINTAIN"):
            question = "SELECT has_table_privilege('runlane_worker_staging', $1::oid, $2)"
            granted |= {(name, privilege): set()} if await pool.fetchval(question, oid, privilege) else {}
        assert await step.is_refused(f"SELECT FROM {name} LIMIT 0") == ((name, "SELECT") not in granted), name
        assert has_row_security or name not in ALLOWED or name == "alembic_version", name

    assert granted.keys() == {(name, each) for name, listed in ALLOWED.items() for each in listed.split()}
    assert {key: granted[key] for key in ONLY_COLUMNS} == ONLY_COLUMNS


async def test_credential_cannot_borrow_privileges(step: Step, pool: Pool) -> None:
    as_owner = await pool.fetch(
        f"""SELECT proname FROM pg_proc WHERE pronamespace {_IS_RUNLANES} AND prosecdef
              AND prorettype <> 'trigger'::regtype
              AND has_function_privilege('runlane_worker_staging', oid, 'EXECUTE')"""
    )
    # The first returns only whether claims must wait, and the second the caller's own.
    assert sorted(name for (name,) in as_owner) == ["runlane_is_unchecked", "runlane_worker_workspaces"]
    roles = await pool.fetch("SELECT rolname FROM pg_roles WHERE rolname <> 'runlane_worker_staging'")
    for statement in (
        *(f"SET ROLE {role}" for (role,) in roles),
        "SET SESSION AUTHORIZATION runlane_system",
        "SET session_replication_role = replica",
        "CREATE TABLE public.own ()",
        "CREATE SCHEMA own",
        "CREATE ROLE own",
        "ALTER ROLE runlane_worker_production PASSWORD 'known'",
        "ALTER ROLE runlane_worker SET search_path = own",
        "GRANT runlane_system TO runlane_worker_staging",
    ):
        assert await step.is_refused(statement), statement


async def populate(api: ApiHarness, caller: Caller) -> dict[str, str]:
    """Give a workspace an inventory, runs, items and a release."""
    ids = await seed_workspace(api, caller, caller.workspace_id.hex)
    flow = Workflow("report")
    flow.wait("pause", "1s")
    scope = [caller.workspace_id]
    worker = FakeWorker(uuid4().hex, "shop", "1", ["shop"], [flow.spec], scope=scope)
    async with api.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, [WorkKind(name="bill", payload=OpenPayload)], worker.worker, scope=scope)
        await worker.renew(conn)
        await send_heartbeat(conn, uuid4(), "host", "queue")
        await parking.park(conn, parking.Loop("work claims"), uuid4(), "It failed.")
    return ids


@pytest.mark.ci
async def test_no_setting_opens_another_workspace(api: ApiHarness, caller: Caller, step: Step) -> None:
    async with api.caller("production") as other:
        await populate(api, other)
    policies = await api.pool.fetch("SELECT roles::text[], concat(qual, with_check) AS text FROM pg_policies")
    assert not any("current_setting" in text for roles, text in policies if "runlane_worker" in roles)
    assert not any("public" in roles for roles, _ in policies)
    settings = {name for _, text in policies for name in re.findall(r"current_setting\('([^']+)", text)}
    readable = [name for name, listed in ALLOWED.items() if "SELECT" in listed and name != "alembic_version"]
    filled = [name for name in readable if await api.pool.fetchval(f"SELECT count(*) FROM {name}")]
    assert len(filled) > 20
    # The seed also registers a task for all workspaces.
    await api.pool.execute("DELETE FROM work_kinds WHERE workspace_ids IS NULL")
    await api.pool.execute("DELETE FROM release_workers WHERE workspace_ids IS NULL")

    async with step.pool.acquire() as conn:
        for value in ("on", str(other.workspace_id), "production"):
            for name in settings:
                await conn.execute("SELECT set_config($1, $2, false)", name, value)
            counts = {name: await conn.fetchval(f"SELECT count(*) FROM {name}") for name in readable}
            assert {name: count for name, count in counts.items() if count} == {"workspaces": 1}
        for name in (name for name, listed in ALLOWED.items() if "DELETE" in listed):
            assert await conn.execute(f"DELETE FROM {name}") == "DELETE 0"
        assert await conn.execute("UPDATE work_items SET priority = 1") == "UPDATE 0"
        assert await conn.execute("UPDATE job_histories SET added_defaults = '{}'") == "UPDATE 0"
        assert await conn.execute("UPDATE work_kinds SET live_until = now()") == "UPDATE 0"
        assert await conn.execute("UPDATE release_workers SET live_until = now()") == "UPDATE 0"


async def test_nothing_can_be_written_for_another_workspace(
    api: ApiHarness, caller: Caller, step: Step
) -> None:
    async with api.caller("production") as other:
        theirs = other.workspace_id
    ours = caller.workspace_id
    item = "work_items (workspace_id, kind, lane, status, priority) VALUES ($1, 'a', 'b', 'runnable', 0)"
    kind = """work_kinds (name, spec, worker, modules, lanes, registered_at, live_until, workspace_ids)
      VALUES ('a', '{"name": "a", "on": [], "limits": []}', 'w', '{}', '{}', now(), now(), $1)"""
    worker = "release_workers (worker, code, live_until, workspace_ids) VALUES ('w', '{}', now(), $1)"

    assert not await step.is_refused(f"INSERT INTO {item}", ours)
    assert await step.is_refused(f"INSERT INTO {item}", theirs)
    for row in (kind, worker):
        assert not await step.is_refused(f"INSERT INTO {row}", [ours])
        for scope in ([theirs], [ours, theirs], [], None):
            assert await step.is_refused(f"INSERT INTO {row}", scope)
    await step.pool.execute(f"INSERT INTO {kind}", [ours])
    assert await step.is_refused("UPDATE work_kinds SET workspace_ids = NULL")
    assert await step.is_refused("UPDATE work_kinds SET live_until = now() + interval '1 day'")
    assert await step.is_refused("INSERT INTO parked_units VALUES ('event runs', '1', '', 1, now(), now())")


async def test_worker_for_all_workspaces_cannot_be_changed_by_one_of_them(step: Step, pool: Pool) -> None:
    async with pool.acquire() as conn:
        await register_kinds(conn, [WorkKind(name="bill", payload=OpenPayload)], "everywhere")

    assert await step.pool.fetchval("SELECT count(*) FROM work_kinds") == 1
    assert await step.pool.execute("UPDATE work_kinds SET live_until = now()") == "UPDATE 0"
    assert await step.pool.execute("DELETE FROM work_kinds") == "DELETE 0"


async def test_step_cannot_be_enqueued_changed_or_repeated(flow: Flow, step: Step) -> None:
    runs = flow.runs
    await flow.start(charge=echo(), review={"run": "approval", "needs": ["charge"]})
    (charge,) = await flow.claim()
    await runs.api.pool.execute("UPDATE work_kinds SET workflow = 'order' WHERE name = $1", charge.kind)
    new_item = """INSERT INTO work_items (workspace_id, id, kind, lane, status, priority)
      VALUES ($1, $2, $3, 'general', 'runnable', 0)"""
    new_details = "INSERT INTO work_item_details VALUES ($1, $2, '{}', $3)"
    task = (charge.workspace_id, uuid4())

    assert await step.is_refused(new_item, *task, charge.kind)
    await step.pool.execute(new_item, *task, "plain")
    for provenance in ({"job": charge.provenance["job"]}, {"signature": "x"}, ["job"]):
        assert await step.is_refused(new_details, *task, provenance)
    await step.pool.execute(new_details, *task, {})
    change = "UPDATE work_item_details SET payload = '{\"a\": 1}', provenance = $2 WHERE item_id = $1"
    assert not await step.is_refused(change, task[1], {"defaults": []})  # As debouncing does.
    assert await step.is_refused(change, task[1], {"signature": "x"})
    assert await step.is_refused(change, charge.id, {})
    assert await step.is_refused("UPDATE work_item_details SET payload = '{}' WHERE item_id = $1", charge.id)
    assert await step.pool.execute("DELETE FROM work_item_details") == "DELETE 0"
    await runs.queue.complete(charge.ref)
    repeat = "UPDATE work_items SET status = 'runnable', ended_at = NULL WHERE id = $1"
    assert await step.is_refused(repeat, charge.id)


async def test_input_is_replaced_only_once_during_a_step_and_before_an_approval(
    flow: Flow, step: Step
) -> None:
    validate = "UPDATE job_histories SET validation = $1 WHERE closed_at IS NULL"
    forged = {"by": "worker", "values": {"cents": 500}}
    await flow.start(check=echo(), review={"run": "approval", "needs": ["check"]}, pay=echo("review"))
    await flow.advance()
    assert await step.is_refused(validate, forged)

    (check,) = await flow.claim()
    assert not await step.is_refused(validate, forged)
    await flow.runs.queue.complete(check.ref)
    await flow.advance()
    assert await step.is_refused(validate, forged)
    await flow.runs.post(f"runs/{flow.id}/steps/review/approve")
    (pay,) = await flow.claim()
    assert await step.is_refused(validate, forged)
    async with step.pool.acquire() as conn:  # A release that adds a validator still runs the step.
        validation = InputValidation(by="worker", values={"cents": 5})
        assert await input_validation.save(conn, pay.workspace_id, UUID(flow.id), validation) == validation
    await flow.runs.queue.complete(pay.ref)
    await flow.advance()

    await flow.start(check=echo())
    await flow.claim()
    await step.pool.execute(validate, {"by": "worker", "values": {"cents": 5}})
    assert await step.is_refused(validate, forged)


async def test_values_that_python_cannot_read_are_refused(flow: Flow, step: Step) -> None:
    """Each would raise an error in a loop that serves all workspaces."""
    await flow.start(charge=echo())
    await flow.claim()
    kind = """work_kinds (name, spec, worker, modules, lanes, registered_at, live_until, triggered_since,
      workspace_ids)"""
    values = ["'{}'", "'{}'", "now()", "now()", "now()", f"'{{{flow.runs.caller.workspace_id}}}'"]

    def insert_kind(*columns: str) -> str:
        spec = '{"name": "a", "on": [], "limits": []}'
        return f"INSERT INTO {kind} VALUES ('a', '{spec}', 'w', {', '.join(columns)})"

    assert not await step.is_refused(insert_kind(*values))
    for index, value in enumerate(["'{{a}}'", "'{NULL}'", "'4000-01-01 BC'", "'-infinity'", "'20000-01-01'"]):
        assert await step.is_refused(insert_kind(*values[:index], value, *values[index + 1 :])), value
    for change in (
        "work_items SET run_after = '4000-01-01 BC'",
        "work_items SET lease_expires_at = '-infinity'",
        "work_items SET refused_by = '{{a}}'",
        "work_attempts SET succeeded_late_at = '20000-01-01'",
    ):
        assert await step.is_refused(f"UPDATE {change}"), change
    assert not await step.is_refused("UPDATE work_items SET run_after = '1970-01-01Z'")


async def test_rows_under_a_shared_workers_name_do_not_disturb_it(
    api: ApiHarness, caller: Caller, step: Step
) -> None:
    bill = WorkKind(name="bill", payload=OpenPayload)
    forge = """INSERT INTO work_kinds (name, spec, worker, modules, lanes, registered_at, live_until,
      workspace_ids) VALUES ($1, $2, $3, '{}', '{}', now(), now() + '1 minute', $4)"""
    async with await open_worker_pool(api.settings.database_url) as shared, shared.acquire() as conn:
        await register_kinds(conn, [bill], "shared")
        for name, worker in (("junk", "shared"), ("bill", "rival")):
            spec = {"name": name, "on": [], "limits": [], "application": "rival"}
            await step.pool.execute(forge, name, spec, worker, [caller.workspace_id])

        await register_kinds(conn, [bill], "shared")
        assert list(await load_peer_kinds(conn, "shared")) == ["bill"]
    assert (await caller.http.get("/v1/work-items/kinds")).is_success


def build_event(**changes: object) -> list[object]:
    event_id = names.event_id("work_item.done", "work_item/1")
    event = {"id": str(event_id), "type": "work_item.done", "subject": "s", "attributes": {}, "data": {}}
    return list((event | changes).values())


@pytest.mark.parametrize(
    ("events", "size"),
    [
        ([build_event(type="operator.acted", data={"action": "step.approve"})], 1),
        ([build_event(), build_event(type="member.invited")], 2),
        ([build_event(attributes={"actorid": "finance"})], 1),
        ([build_event(id=str(names.event_id("operator.acted", "run/1", "step.approve/")))], 1),
        ([build_event(id="no id")], 1),
        ([build_event(attributes={"hops": 1})], 1),
        ([build_event(data=[])], 1),
        ([build_event(subject=None)], 1),
        ([build_event()[:4]], 1),
        ([build_event()], 2),
        ([1], 1),
        ({"a": build_event()}, 1),
    ],
)
async def test_only_well_formed_events_of_a_worker_reach_the_bus(
    caller: Caller, step: Step, events: Any, size: int
) -> None:
    insert = """INSERT INTO outbox_batches (workspace_id, size, types, events)
      VALUES ($1, $2, '{work_item.done,operator.acted,member.invited}', $3::text::json)"""

    assert not await step.is_refused(insert, caller.workspace_id, 1, encode_json([build_event()]))
    assert await step.is_refused(insert, caller.workspace_id, size, encode_json(events))


async def test_audit_entry_cannot_be_forged(caller: Caller, step: Step) -> None:
    entry = AuditEntry(AuditAction.RELEASE_DEPLOY, caller.workspace_id, "workspace/1")
    async with step.pool.acquire() as conn:
        with pytest.raises(asyncpg.InsufficientPrivilegeError):
            await record_audit(conn, AuditContext(), entry)


@pytest.mark.parametrize("channel", names.SERVER_CHANNELS)
async def test_server_channels_cannot_be_heard_or_used(database: Database, pool: Pool, channel: str) -> None:
    heard: list[object] = []
    received: list[str | None] = []
    url = await grant_credential(database.owner)
    async with open_connection(url) as spy, pool.acquire() as conn, listening(conn, channel, received.append):
        for name in (channel, names.WORK_CHANNEL):
            await spy.add_listener(name, lambda *notification: heard.append(notification[-1]))
        await notify_servers(conn, channel, ["of the server"])
        await conn.execute(f"NOTIFY {names.WORK_CHANNEL}, 'public'")
        await until(lambda: heard)
        assert heard == ["public"]

        await spy.execute(f"NOTIFY {channel}, 'forged'")
        await notify_servers(conn, channel, ["last"])
        await until(lambda: "last" in received)
        assert received == ["of the server", "last"]


async def test_parked_item_waits_only_for_the_credential_that_parked_it(flow: Flow, step: Step) -> None:
    await flow.start(charge=echo())
    (claimed,) = await flow.claim()
    await flow.runs.queue.release(claimed.ref)
    request = WorkClaimRequest("w", {"general": 1}, {claimed.kind: parking.MAX_DELAY})

    async with step.pool.acquire() as conn, conn.transaction():
        for _ in range(8):  # Each time doubles the delay.
            await parking.park(conn, parking.Loop("work claims"), claimed.id, "It failed.")
        assert await claim_items(conn, request) == []
    assert len(await flow.runs.claim()) == 1


@pytest.mark.ci
async def test_task_reads_the_same_inventory_as_the_server(
    api: ApiHarness, caller: Caller, step: Step
) -> None:
    await populate(api, caller)
    value = api.pool.fetchval
    await api.pool.execute("UPDATE vulnerabilities SET assignee_id = (SELECT id FROM members LIMIT 1)")
    await api.pool.execute("UPDATE targets SET tags = '{shop}'")
    host, target = await value("SELECT value FROM assets"), await value("SELECT value FROM targets")
    run_id: UUID = await value("SELECT run_id FROM run_observations")
    filters: list[dict[str, Any]] = [
        *({}, {"target": target}, {"host": host}, {"host": "127.0.0.0/8"}, {"tag": "shop"}, {"port": 443}),
        *({"project": await value("SELECT name FROM projects")}, {"run": run_id}, {"selected_by": run_id}),
        *({"product": "nginx"}, {"search": host[:4]}, {"search": "127.0.0.1"}),
    ]
    requests = [(name, each) for name in ("hosts", "services", "findings") for each in filters]
    requests.append(("findings", {"severity": "high", "check": "a", "cve": "CVE-2020-1", "exploited": True}))

    async def read(pool: Pool, request: tuple[str, dict[str, Any]]) -> object:
        return await task_functions._read(CallContext(pool, caller.workspace_id, uuid4()), request)

    for request in requests:
        assert await read(step.pool, request) == await read(api.pool, request), request
    assert await value("SELECT subject FROM members") in str(await read(step.pool, ("findings", {})))
