"""The projects API, and runs triggered by a project's new assets and findings."""

from collections.abc import Sequence
from pathlib import Path
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from lanes.sinks.projects import ProjectsSink
from lanes.tasks.backlogs import evaluate_projects
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import BusEvent, Envelope
from runlane.db.connection import Pool
from runlane.inventory import trigger_queue
from runlane.inventory.projects import membership
from runlane.inventory.trigger_queue import Discoverer
from runlane.registry.runs.cancel import cancel_run
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.factories import LOCATE_FINDINGS
from tests.support.registry.merge_harness import START
from tests.support.registry.triggers import end_runs, list_run_hops, relay, save

pytestmark = pytest.mark.integration

ROOT = "/v1/projects"
SHOP = {"targets": ["shop.test"]}
DOMAIN = {"kind": "domain", "value": "shop.test"}


async def create_project(caller: Caller, name: str = "shop", *rules: dict[str, str]) -> dict[str, object]:
    response = await caller.http.post(ROOT, json={"name": name, "rules": list(rules or (DOMAIN,))})
    assert response.status_code == 201, response.text
    return dict(response.json())


async def evaluate_all(pool: Pool) -> None:
    """Evaluate chunks until no project is due."""
    while await evaluate_projects(pool):
        pass


async def insert_assets(pool: Pool, target: str, *values: str, run_id: UUID | None = None) -> list[UUID]:
    """Insert assets as if a run had discovered them."""
    rows = await pool.fetch(
        """INSERT INTO assets (workspace_id, target_id, run_id, value, first_seen, last_seen)
           SELECT t.workspace_id, t.id, $2, v, $3, $3 FROM targets t, unnest($4::text[]) v WHERE t.id = $1
           RETURNING id""",
        UUID(target), run_id, START, list(values),
    )  # fmt: skip
    return [row["id"] for row in rows]


def make_event(caller: Caller, event: str, run_id: UUID | None = None, **ids: object) -> Envelope:
    data = {name: str(value) for name, value in ids.items()} | ({"run_id": str(run_id)} if run_id else {})
    return Envelope(uuid4(), event, caller.workspace_id, "asset/x", dict(data))


async def handle_events(pool: Pool, events: Sequence[Envelope]) -> None:
    """Pass one batch of events to the projects sink."""
    async with pool.acquire() as conn, conn.transaction():
        now = await conn.fetchval("SELECT clock_timestamp()")
        await ProjectsSink().handle(conn, [BusEvent(event, at, now) for at, event in enumerate(events, 1)])


async def list_events(pool: Pool, prefix: str = "project.") -> list[tuple[str, str]]:
    """Return the type and project name of matching outbox events, in order."""
    rows = await pool.fetch(
        "SELECT type, data ->> 'name' AS name FROM outbox WHERE starts_with(type, $1) ORDER BY id", prefix
    )
    return [(row["type"], row["name"]) for row in rows]


async def insert_finding(pool: Pool, caller: Caller, asset_id: UUID, severity: str = "high") -> UUID:
    found: UUID = await pool.fetchval(
        """INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint,
                                        first_seen, last_seen)
           VALUES ($1, $2, 'x', 'x', $3, sha256($2::uuid::text::bytea), $4, $4) RETURNING id""",
        caller.workspace_id, asset_id, severity, START,
    )  # fmt: skip
    await pool.execute(LOCATE_FINDINGS)
    return found


@pytest_asyncio.fixture
async def tag_project(api: ApiHarness, caller: Caller, pool: Pool, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the path of a project whose tag rule matches none of five assets. Chunks have two assets."""
    monkeypatch.setattr(membership, "CHUNK_SIZE", 2)
    await insert_assets(
        pool, await api.add_target(caller, "shop.test"), *(f"{n}.shop.test" for n in range(5))
    )
    created = await create_project(caller, "tagged", {"kind": "tag", "value": "lab"})
    return f"{ROOT}/{created['id']}"


async def test_project_lifecycle_is_versioned_and_emits_events(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    target = await api.add_target(caller, "shop.test")
    await insert_assets(pool, target, "shop.test", "www.shop.test")
    for lookalike in ("shop.test.evil.test", "myshop.test"):
        await insert_assets(pool, await api.add_target(caller, lookalike), lookalike)
    created = await create_project(caller, "shop", DOMAIN, {"kind": "domain", "value": "*.Shop.test"})
    await evaluate_all(pool)

    shown = await caller.http.get(f"{ROOT}/{created['id']}")
    page = (
        await caller.http.get(
            "/v1/hosts", params={"project": str(created["id"]), "limit": 1, "sort": "value"}
        )
    ).json()
    rest = await caller.http.get(
        "/v1/hosts",
        params={"project": str(created["id"]), "limit": 5, "sort": "value", "after": page["next"]},
    )
    body = {"name": "shops", "rules": [{"kind": "domain", "value": "www.shop.test"}]}
    stale = await caller.http.patch(f"{ROOT}/{created['id']}", json=body, headers={"If-Match": '"7"'})
    edited = await caller.http.patch(f"{ROOT}/{created['id']}", json=body, headers={"If-Match": '"1"'})
    await evaluate_all(pool)
    after = (await caller.http.get("/v1/hosts", params={"project": str(created["id"])})).json()["items"]
    deleted = await caller.http.delete(f"{ROOT}/{created['id']}")

    assert (shown.json()["rules"], shown.json()["hosts"]) == ([DOMAIN], 2)
    assert shown.headers["ETag"] == '"1"'
    assert [item["value"] for item in page["items"] + rest.json()["items"]] == ["shop.test", "www.shop.test"]
    assert_problem(stale, 412, "etag.stale")
    assert (edited.json()["name"], edited.json()["version"]) == ("shops", 2)
    assert [item["value"] for item in after] == ["www.shop.test"]
    assert deleted.json()["hosts"] == 1
    assert_problem(await caller.http.get(f"{ROOT}/{created['id']}"), 404, "project.not_found")
    assert await pool.fetchval("SELECT count(*) FROM project_assets") == 0
    assert await list_events(pool) == [
        ("project.created", "shop"), ("project.assets.added", "shop"), ("project.updated", "shops"),
        ("project.assets.removed", "shops"), ("project.deleted", "shops"),
    ]  # fmt: skip


async def test_invalid_project_reports_all_errors(caller: Caller) -> None:
    rules = [
        DOMAIN,
        {"kind": "target", "value": str(uuid4())},
        {"kind": "tag", "value": "No tag"},
        {"kind": "cidr", "value": "10.0.0.1/8"},
        {"kind": "port", "value": "0"},
    ]
    refused = await caller.http.post(ROOT, json={"name": "x", "rules": rules})

    problem = assert_problem(refused, 422, "project.rules")
    assert problem["fields"].keys() == {f"rules.{number}.value" for number in range(1, 5)}  # type: ignore[attr-defined]
    assert_problem(await caller.http.post(ROOT, json={"name": "x", "rules": []}), 422, "project.rules")
    await create_project(caller, "taken")
    assert_problem(
        await caller.http.post(ROOT, json={"name": "taken", "rules": [DOMAIN]}), 409, "project.duplicate"
    )


async def change_tags(caller: Caller, kind: str, scope: dict[str, list[str]], **changes: list[str]) -> None:
    response = await caller.http.post(f"/v1/{kind}/tags", json={"scope": scope, **changes})
    assert response.status_code == 200, response.text


async def list_members(caller: Caller, project: object) -> set[str]:
    page = (await caller.http.get("/v1/hosts", params={"project": str(project)})).json()
    return {host["value"] for host in page["items"]}


@pytest.mark.parametrize(
    ("kind", "scope", "tagged"),
    [
        ("targets", SHOP, {"a.shop.test", "b.shop.test"}),
        ("hosts", {"hosts": ["a.shop.test"]}, {"a.shop.test"}),
    ],
)
async def test_tag_rule_follows_the_tags_without_reading_other_hosts(
    api: ApiHarness, caller: Caller, pool: Pool, kind: str, scope: dict[str, list[str]], tagged: set[str]
) -> None:
    await insert_assets(pool, await api.add_target(caller, "shop.test"), "a.shop.test", "b.shop.test")
    await insert_assets(pool, await api.add_target(caller, "other.test"), "a.other.test")
    created = await create_project(caller, "tagged", {"kind": "tag", "value": "shops"})
    await evaluate_all(pool)

    await change_tags(caller, kind, scope, add=["shops"])
    joined = await list_members(caller, created["id"])
    await change_tags(caller, kind, scope, remove=["shops"])

    assert (joined, await list_members(caller, created["id"])) == (tagged, set())
    assert not await evaluate_projects(pool)


async def test_deleting_a_target_reevaluates_only_its_hosts(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    shop = await api.add_target(caller, "shop.test")
    await insert_assets(pool, shop, "a.shop.test", "a.eu.shop.test")
    await api.add_target(caller, "eu.shop.test")  # It keeps a host, which loses the tag.
    await insert_assets(pool, await api.add_target(caller, "other.test"), "a.other.test")
    await change_tags(caller, "targets", {"targets": ["other.test"]}, add=["shops"])
    await pool.execute("UPDATE targets SET tags = '{shops}' WHERE value = 'shop.test'")
    await create_project(caller, "tagged", {"kind": "tag", "value": "shops"})
    await evaluate_all(pool)
    members = "SELECT array_agg(a.value) FROM project_assets m JOIN assets a ON a.id = m.asset_id"
    before = await pool.fetchval(members)

    (await caller.http.delete(f"/v1/targets/{shop}")).raise_for_status()
    await handle_events(pool, [make_event(caller, "target.deleted", target_id=shop)])

    assert (len(before), await pool.fetchval(members)) == (3, ["a.other.test"])
    assert not await evaluate_projects(pool)


async def test_frequent_changes_do_not_starve_the_last_chunk(
    caller: Caller, pool: Pool, tag_project: str
) -> None:
    await evaluate_all(pool)

    for number in range(3):
        await change_tags(caller, "targets", SHOP, add=["lab", f"change-{number}"])
        await evaluate_projects(pool)
    shown = (await caller.http.get(tag_project)).json()
    await change_tags(caller, "targets", SHOP, remove=["lab"])
    await evaluate_all(pool)

    assert shown["hosts"] == 5
    assert (await caller.http.get(tag_project)).json()["hosts"] == 0


async def test_change_behind_the_cursor_is_picked_up_by_the_next_pass(
    caller: Caller, pool: Pool, tag_project: str
) -> None:
    await evaluate_projects(pool)
    await change_tags(caller, "targets", SHOP, add=["lab"])
    await evaluate_all(pool)

    assert (await caller.http.get(tag_project)).json()["hosts"] == 5


async def test_new_assets_start_one_run_per_project_and_definition(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    await save(caller, "any", on="project.assets.added")
    one = await create_project(caller, "shop")
    two = await create_project(caller, "tagged", {"kind": "tag", "value": "lab"})
    await create_project(caller, "empty", {"kind": "tag", "value": "none"})
    await save(caller, "named", on=[{"types": ["project.assets.added"], "scope": {"projects": "shop"}}])
    await save(caller, "other", on=[{"types": ["project.assets.added"], "scope": {"projects": ["empty"]}}])
    target = await api.add_target(caller, "shop.test")
    await pool.execute("UPDATE targets SET tags = '{lab}'")
    found = await insert_assets(pool, target, "www.shop.test", "a.shop.test")

    await handle_events(pool, [make_event(caller, "asset.discovered", asset_id=item) for item in found])
    await handle_events(pool, [make_event(caller, "asset.discovered", asset_id=item) for item in found])
    await relay(api, settings)
    await relay(api, settings)
    await end_runs(api)

    rows = await pool.fetch("SELECT name, project_id, hops, created_by FROM job_histories")
    assert {(row["name"], str(row["project_id"])) for row in rows} == {
        ("any", one["id"]), ("any", two["id"]), ("named", one["id"])
    }  # fmt: skip
    assert len(rows) == 3
    assert {(row["hops"], row["created_by"]) for row in rows} == {(1, "event project.assets.added")}
    assert sorted(await list_events(pool, "project.run.")) == [
        ("project.run.completed", "shop"), ("project.run.completed", "shop"),
        ("project.run.completed", "tagged"), ("project.run.started", "shop"),
        ("project.run.started", "shop"), ("project.run.started", "tagged"),
    ]  # fmt: skip
    assert sorted(await list_events(pool, "project.trigger.")) == [
        ("project.trigger.matched", "shop"), ("project.trigger.matched", "shop"),
        ("project.trigger.matched", "tagged"),
    ]  # fmt: skip
    assert await list_events(pool, "project.assets.") == [
        ("project.assets.added", "shop"), ("project.assets.added", "tagged")
    ]  # fmt: skip


async def test_self_triggering_run_stops_at_the_hop_limit(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    await save(caller, "again", on="project.assets.added")
    await create_project(caller)
    target = await api.add_target(caller, "shop.test")
    run_id: UUID | None = None

    for iteration in range(6):
        (found,) = await insert_assets(pool, target, f"a{iteration}.shop.test", run_id=run_id)
        await handle_events(pool, [make_event(caller, "asset.discovered", run_id, asset_id=found)])
        await relay(api, settings)
        newest = await pool.fetchval("SELECT id FROM job_histories ORDER BY hops DESC LIMIT 1")
        run_id = newest

    assert sorted(await list_run_hops(api)) == [1, 2, 3]
    stopped = await pool.fetchval("SELECT data FROM outbox WHERE type = 'workflow.trigger.stopped' LIMIT 1")
    assert (stopped["cause"], stopped["reason"]) == ("project.assets.added", "hop_limit")


async def test_rule_change_resets_the_hop_count_only_for_existing_assets(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    await save(caller, "scan", on="project.assets.added")
    target = await api.add_target(caller, "shop.test")
    run = UUID(await api.start_run(caller, target))
    await pool.execute("UPDATE job_histories SET hops = 3")
    await insert_assets(pool, target, "www.shop.test", run_id=run)
    await create_project(caller)

    await evaluate_all(pool)
    await insert_assets(pool, target, "later.shop.test", run_id=run)
    await pool.execute("UPDATE projects SET due_at = clock_timestamp()")
    await evaluate_all(pool)

    rows = await pool.fetch("SELECT DISTINCT hops FROM pending_triggers ORDER BY hops")
    assert [row["hops"] for row in rows] == [1, 4]


@pytest.mark.parametrize("event", ["vulnerability.detected", "vulnerability.reopened"])
async def test_finding_triggers_only_definitions_whose_filters_match(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings, event: str
) -> None:
    created = await create_project(caller)
    await save(
        caller, "inside", on=[{"types": [event], "scope": {"projects": ["shop"]}, "min_severity": "high"}]
    )
    await save(
        caller,
        "gravest",
        on=[{"types": [event], "scope": {"projects": ["shop"]}, "min_severity": "critical"}],
    )
    target = await api.add_target(caller, "shop.test")
    assets = await insert_assets(pool, target, "www.shop.test", "elsewhere.test")
    findings = [await insert_finding(pool, caller, asset) for asset in assets]

    async with pool.acquire() as conn, conn.transaction():
        finder = Discoverer(caller.workspace_id, uuid4(), "webcheck")
        merged = [
            make_event(caller, event, vulnerability_id=findings[0], asset_id=assets[0], severity="high")
        ]
        await trigger_queue.queue_discovery_triggers(conn, finder, merged)
    assert await pool.fetchval("SELECT count(*) FROM pending_triggers") == 0  # left to the lane
    await handle_events(
        pool,
        [
            make_event(caller, event, vulnerability_id=found, asset_id=asset)
            for found, asset in zip(findings, assets, strict=True)
        ],
    )
    await relay(api, settings)

    (row,) = await pool.fetch("SELECT id, name, project_id, created_by FROM job_histories")
    assert (row["name"], str(row["project_id"])) == ("inside", created["id"])
    assert row["created_by"] == f"event {event}"
    shown = (await caller.http.get(f"/v1/runs/{row['id']}")).json()
    assert shown["project_id"] == created["id"]
    matched = await pool.fetch("SELECT data FROM outbox WHERE type = 'project.trigger.matched'")
    assert [(item["data"]["cause"], item["data"]["name"]) for item in matched] == [(event, "shop")]
    async with pool.acquire() as conn, conn.transaction():
        await cancel_run(conn, caller.workspace_id, row["id"], AuditContext())
    assert await list_events(pool, "project.run.") == [("project.run.failed", "shop")]
    again = await caller.http.post(f"/v1/runs/{row['id']}/rerun")
    assert again.status_code == 202, again.text
    assert await pool.fetchval("SELECT count(*) FROM job_histories WHERE project_id IS NOT NULL") == 2


async def test_deleted_project_triggers_no_runs(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    await save(caller, "scan", on="project.assets.added")
    created = await create_project(caller)
    (found,) = await insert_assets(pool, await api.add_target(caller, "shop.test"), "www.shop.test")
    await handle_events(pool, [make_event(caller, "asset.discovered", asset_id=found)])

    await caller.http.delete(f"{ROOT}/{created['id']}")
    await handle_events(pool, [make_event(caller, "asset.discovered", asset_id=found)])
    await relay(api, settings)

    assert await pool.fetchval("SELECT count(*) FROM job_histories") == 0
    assert await pool.fetchval("SELECT count(*) FROM pending_triggers") == 0


async def test_cli_manages_projects(api: ApiHarness, caller: Caller, tmp_path: Path) -> None:
    async with served(api.app) as url:
        await _run_cli_commands(Terminal(url, caller.key, tmp_path, api.settings))


async def _run_cli_commands(terminal: Terminal) -> None:
    created = await terminal.run(
        "project", "create", "shop", "--rule", "domain=shop.test", "--rule", "port=443",
        "--days-to-fix", "critical=7,high=30", "--owner", "none", "--weekly-summary",
    )  # fmt: skip
    listed = await terminal.run("project", "list", "--json")
    edited = await terminal.run("project", "update", "shop", "--rule", "tag=shop", "--json")
    shown = await terminal.run("project", "show", "shop")
    inside = await terminal.api("GET hosts?project=shop")
    wrong = await terminal.run("project", "update", "shop", "--rule", "shop.test")
    deleted = await terminal.run("project", "delete", "shop")

    assert [item.code for item in (created, listed, edited, shown, inside, deleted)] == [0] * 6, edited.err
    assert '"name":"shop"' in listed.out
    assert '"version":2' in edited.out
    assert "tag=shop" in shown.out
    assert "critical=7" in shown.out
    assert wrong.code == 2
