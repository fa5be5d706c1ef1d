# ruff: noqa: S608  # SQL interpolates only constants.
"""Nothing of one workspace reaches another, through the API, a lane, an alert or a merge."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from uuid import UUID

import pytest

from lanes.sinks.audit import AuditSink
from lanes.sinks.integrations import IntegrationsSink
from lanes.sinks.notifications import NotificationSink
from lanes.sinks.projection import ProjectionSink
from lanes.sinks.projects import ProjectsSink
from runlane.alerts.messages.service import describe_events
from runlane.alerts.notifications.feeds import BUS_FEED, NOTIFICATION_FEED, FeedFilter
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import BusEvent, Envelope
from runlane.db.connection import Connection, Pool
from runlane.inventory.merging import subjects
from runlane.inventory.trigger_queue import Discoverer, queue_discovery_triggers
from runlane.registry.runs.cancel import cancel_jobs
from runlane.scanning.tools import Category
from runlane.settings import Settings
from runlane.workspaces.secrets import decrypt_secrets
from tests.support.api_harness import ApiHarness, Caller
from tests.support.api_resources import BODIES, ENDLESS, create_resources, dump_database, operations
from tests.support.bus.delivery_harness import UNREACHABLE_URL, DeliveryHarness, build_event, detected
from tests.support.bus.inboxes import add_key, failed, notify
from tests.support.factories import insert_workspace
from tests.support.guards import (
    commit,
)
from tests.support.registry.merge_harness import MergeHarness
from tests.support.registry.single_batch import SingleBatch

pytestmark = pytest.mark.integration

INSERT_MEMBER = """
WITH g AS (
  INSERT INTO permission_groups (workspace_id, name, permissions) VALUES ($1, 'g', '{*}') RETURNING id)
INSERT INTO members (workspace_id, subject, permission_group_id, signed_in_at)
SELECT $1, 'ana@lab.test', id, now() FROM g
"""
TENANT_TABLES = """
SELECT c.relname FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = 'workspace_id'
WHERE c.relnamespace = 'public'::regnamespace AND c.relkind IN ('r', 'p')
  AND has_any_column_privilege('runlane_api', c.oid, 'SELECT')
"""


@pytest.fixture
async def theirs(api: ApiHarness, workspace_id: UUID) -> dict[str, str]:
    """The IDs of one resource of each type in `workspace_id`. `caller` is in another workspace."""
    async with api.caller_in(workspace_id) as owner:
        return await create_resources(api, owner)


async def test_api_hides_other_workspaces_even_without_row_level_security(
    api: ApiHarness,
    caller: Caller,
    workspace_id: UUID,
    theirs: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(api.app.state, "resources", replace(api.app.state.resources, api_pool=api.pool))
    secrets = [value for name, value in theirs.items() if name not in ("revision", "step_id", "lane")]
    before = await dump_database(api.pool, workspace_id)
    leaks = []

    for method, path in operations(api):
        if path in ENDLESS or not path.startswith("/v1/") or path.startswith("/v1/platform/"):
            continue
        if "{" in path and (method, path) != ("PUT", "/v1/secrets/{name}"):
            body = None if method in ("GET", "DELETE") else BODIES.get(path, {})
            response = await caller.http.request(
                method, path.format_map(theirs), json=body, headers={"If-Match": '"1"'}
            )
            if response.status_code != 404:
                leaks.append((method, path, response.status_code))
        elif method == "GET":
            response = await caller.http.get(path)
            leaks += [(method, path, response.status_code) for value in secrets if value in response.text]

    assert leaks == []
    assert await dump_database(api.pool, workspace_id) == before


async def test_lookups_find_rows_only_in_their_own_workspace(
    api: ApiHarness, caller: Caller, workspace_id: UUID, theirs: dict[str, str]
) -> None:
    resources = api.app.state.resources
    ids = theirs | {"vulnerability_id": theirs["finding_id"], "asset_id": theirs["host_id"]}
    sequence = int(ids["event"])
    tables = [name for (name,) in await api.pool.fetch(TENANT_TABLES)]
    any_row = " UNION ALL ".join(f"SELECT 1 FROM {name} WHERE workspace_id = $1" for name in tables)
    await notify(api.pool, [detected(workspace_id)])

    async def look(conn: Connection, viewer: UUID) -> dict[str, object]:
        [alert] = await describe_events(conn, [build_event(viewer, "vulnerability.detected", ids)])
        merges = MergeHarness(
            api.pool, viewer, UUID(ids["run_id"]), UUID(ids["target_id"]), UUID(ids["host_id"])
        )
        jobs = [merges.job(Category.PORTS_SCANNER, job_id=UUID(ids["job_id"]))]
        async with resources.transaction(viewer) as request:
            rows = await request.fetch(any_row, workspace_id)
        return {
            "row-level security": rows,
            "names in alerts": "found.lab.test" in repr(alert),
            "secrets of jobs": not (
                await decrypt_secrets(conn, resources.keyring, viewer, [ids["name"]])
            ).missing,
            "live events": await FeedFilter(viewer).select(
                conn, await BUS_FEED.read(conn, sequence, sequence)
            ),
            "missed events": await BUS_FEED.read(conn, sequence, sequence, FeedFilter(viewer)),
            "missed notifications": await NOTIFICATION_FEED.read(conn, 0, 100, FeedFilter(viewer, "test")),
            "targets of merges": await subjects.pin_targets(conn, jobs),
            "hosts of merges": await subjects.pin_assets(conn, jobs),
            "services of merges": await subjects.find_services(conn, jobs),
            "jobs of merges": await subjects.fetch_specs(conn, jobs),
            "jobs to cancel": await cancel_jobs(conn, viewer, [UUID(ids["job_id"])], AuditContext()),
        }

    async with api.pool.acquire() as conn:
        assert [name for name, found in (await look(conn, caller.workspace_id)).items() if found] == []
        assert [name for name, found in (await look(conn, workspace_id)).items() if not found] == []
    assert await api.pool.fetch(f"{TENANT_TABLES} AND NOT (relrowsecurity AND relforcerowsecurity)") == []


async def test_lanes_keep_the_workspaces_of_a_batch_apart(
    pool: Pool, settings: Settings, delivery_harness: DeliveryHarness
) -> None:
    events = []
    for number, name in enumerate(("one", "other"), 1):
        workspace_id = await insert_workspace(pool, name)
        await pool.execute(INSERT_MEMBER, workspace_id)
        await add_key(pool, settings, workspace_id, name)
        await delivery_harness.add_webhook(UNREACHABLE_URL, workspace_id=workspace_id)
        events.append(BusEvent(detected(workspace_id), number, datetime.now(UTC) + timedelta(minutes=1)))
    expected = sorted((event.envelope.workspace_id, event.envelope.id) for event in events)
    receivers = {
        AuditSink(): "SELECT workspace_id, event_id FROM audit_events",
        IntegrationsSink(): """SELECT i.workspace_id, event_id
            FROM deliveries JOIN integrations i ON i.id = integration_id""",
        NotificationSink(): """SELECT DISTINCT coalesce(k.workspace_id, m.workspace_id), unnest(event_ids)
            FROM notifications LEFT JOIN api_keys k ON k.name = recipient
            LEFT JOIN members m ON 'member/' || m.id = recipient""",
    }

    for sink, statement in receivers.items():
        await commit(pool, partial(sink.handle, events=events))
        assert sorted(map(tuple, await pool.fetch(statement))) == expected, sink.lane
    failures = [event._replace(envelope=failed(event.envelope.workspace_id)) for event in events]
    await commit(pool, partial(ProjectionSink().handle, events=failures))
    counters = await pool.fetch("SELECT DISTINCT workspace_id, value FROM daily_statistics")
    assert sorted(map(tuple, counters)) == [(workspace_id, 1) for workspace_id, _ in expected]


async def test_host_joins_no_project_and_triggers_no_run_of_another_workspace(
    api: ApiHarness, merge_harness: MergeHarness, caller: Caller
) -> None:
    owner_id = merge_harness.workspace_id
    project = {"name": "lab", "rules": [{"kind": "domain", "value": "lab.test"}]}
    definition = {"name": "new", "on": ["asset.discovered"], "jobs": {"a": {"run": "portprobe"}}}
    async with api.caller_in(owner_id) as owner:
        for each in (owner, caller):
            (await each.http.post("/v1/projects", json=project)).raise_for_status()
            (await each.http.put("/v1/definitions", json={"definition": definition})).raise_for_status()
    merged = await merge_harness.merge(
        Category.SUBDOMAINS, merge_harness.job(Category.SUBDOMAINS, {"name": "www.lab.test"})
    )
    await api.pool.execute("DELETE FROM project_assets")

    for viewer, expected in ((caller.workspace_id, None), (owner_id, [owner_id])):
        events = [Envelope(e.id, e.type, viewer, e.subject, e.data, {}) for e in merged.envelopes]
        async with api.pool.acquire() as conn, conn.transaction():
            await ProjectsSink().handle(conn, [BusEvent(event, 1, datetime.now(UTC)) for event in events])
            await queue_discovery_triggers(conn, Discoverer(viewer, merge_harness.run_id), events)
            for table in ("project_assets", "pending_triggers"):
                assert (
                    await conn.fetchval(f"SELECT array_agg(DISTINCT workspace_id) FROM {table}") == expected
                ), table


async def test_policies_of_another_workspace_hold_no_job_back(pool: Pool, batch: SingleBatch) -> None:
    other = await insert_workspace(pool, "other")
    exclude = "INSERT INTO exclusions (workspace_id, scope) VALUES ($1, $2)"
    await pool.execute(exclude, other, {"hosts": ["a.test"]})
    await pool.execute("INSERT INTO pauses (workspace_id, level) VALUES ($1, 'workspace')", other)
    # A claim looks at policies only if its own workspace has some.
    await pool.execute(exclude, batch.workspace_id, {"hosts": ["own.test"]})
    await pool.execute(
        "INSERT INTO pauses (workspace_id, level, toolset) VALUES ($1, 'toolset', 'nmap')", batch.workspace_id
    )

    claimed = await batch.worker.claim(batch.dispatch_id, "key", 2)

    assert len(claimed.jobs) == 2
    assert claimed.options["deny"] == ["own.test"]


async def test_event_joins_no_digest_of_another_workspace(pool: Pool, settings: Settings) -> None:
    for name in ("one", "other"):
        workspace_id = await insert_workspace(pool, name)
        await add_key(pool, settings, workspace_id, "same name")
        await notify(pool, [detected(workspace_id) for _ in range(25)])

    inboxes = await pool.fetch("SELECT count(*), sum(events) FROM notifications GROUP BY workspace_id")

    assert list(map(tuple, inboxes)) == [(21, 25), (21, 25)]
