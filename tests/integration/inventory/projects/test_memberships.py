"""Project membership against a reference model, with repeated, late and concurrent evaluation."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from uuid import UUID

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from lanes.sinks.projects import ProjectsSink
from lanes.tasks.backlogs import evaluate_projects
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.inventory import AssetDiscovered
from runlane.core import names
from runlane.db.connection import Pool
from runlane.inventory.projects import membership
from runlane.inventory.projects.membership import AffectedAsset
from runlane.inventory.projects.model import MembershipRule, RuleKind
from runlane.inventory.projects.service import ProjectUpdate, create_project, delete_project, update_project
from runlane.registry.automation import triggers
from runlane.settings import Settings
from tests.support.bus.event_bus import lane, produce, relay, running
from tests.support.factories import LOCATE_FINDINGS, insert_target, insert_workspace
from tests.support.query_plans import plan
from tests.support.registry.merge_harness import START
from tests.support.waiting import until

pytestmark = pytest.mark.integration

LEVELS = ("info", "low", "medium", "high", "critical")
HOSTS = ("a.test", "b.a.test", "ba.test", "c.b.a.test", "test", "192.0.2.1")
ADDRESSES = ("192.0.2.1", "192.0.2.130", "2001:db8::1")
TAGS = ("red", "blue")


@dataclass(frozen=True)
class AssetSpec:
    """An asset and its inventory, as input for the reference model."""

    host: str
    tags: frozenset[str]
    addresses: frozenset[str]
    ports: frozenset[int]
    technologies: frozenset[str]
    severities: frozenset[str]
    is_gone: bool


def rule_matches(rule: MembershipRule, spec: AssetSpec) -> bool:
    """Match a rule in Python, as the reference for the SQL implementation."""
    match rule.kind:
        case RuleKind.DOMAIN:
            return f".{spec.host}".endswith(f".{rule.value}")
        case RuleKind.CIDR:
            network = ip_network(rule.value)
            return any(ip_address(item) in network for item in spec.addresses)
        case RuleKind.TAG:
            return rule.value in spec.tags
        case RuleKind.PORT:
            return int(rule.value) in spec.ports
        case RuleKind.TECHNOLOGY:
            return bool(spec.ports) and rule.value in {item.lower() for item in spec.technologies}
        case RuleKind.SEVERITY:
            return any(LEVELS.index(item) >= LEVELS.index(rule.value) for item in spec.severities)
        case _:
            raise AssertionError(rule)


ASSET_SPECS = st.builds(
    AssetSpec,
    st.sampled_from(HOSTS),
    st.frozensets(st.sampled_from(TAGS)),
    st.frozensets(st.sampled_from(ADDRESSES)),
    st.frozensets(st.sampled_from((80, 443))),
    st.frozensets(st.sampled_from(("nginx", "PHP"))),
    st.frozensets(st.sampled_from(LEVELS), max_size=2),
    st.booleans(),
)
RULES = st.one_of(
    st.builds(MembershipRule, st.just(RuleKind.DOMAIN), st.sampled_from(("a.test", "b.a.test", "test"))),
    st.builds(
        MembershipRule,
        st.just(RuleKind.CIDR),
        st.sampled_from(("192.0.2.0/25", "2001:db8::/32", "0.0.0.0/0")),
    ),
    st.builds(MembershipRule, st.just(RuleKind.TAG), st.sampled_from(TAGS)),
    st.builds(MembershipRule, st.just(RuleKind.PORT), st.sampled_from(("80", "443"))),
    st.builds(MembershipRule, st.just(RuleKind.TECHNOLOGY), st.sampled_from(("nginx", "php"))),
    st.builds(MembershipRule, st.just(RuleKind.SEVERITY), st.sampled_from(LEVELS)),
)
SCOPES = st.lists(RULES, min_size=1, max_size=3)


async def insert_asset(pool: Pool, workspace_id: UUID, spec: AssetSpec) -> UUID:
    """Insert an asset with its own network, target and inventory."""
    target_id = await pool.fetchval(
        """WITH network AS (
             INSERT INTO internal_networks (workspace_id, name) VALUES ($1, 'n' || uuidv4()) RETURNING id)
           INSERT INTO targets (workspace_id, kind, value, tags, network_id)
           SELECT $1, 'domain', $3, $2, id FROM network RETURNING id""",
        workspace_id, sorted(spec.tags), spec.host,
    )  # fmt: skip
    asset_id: UUID = await pool.fetchval(
        """INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen, gone_at,
                               network_id)
           VALUES ($1, $2, $3, $4::text[]::inet[], $5, $5, CASE WHEN $6 THEN $5::timestamptz END,
                   (SELECT network_id FROM targets WHERE id = $2))
           RETURNING id""",
        workspace_id, target_id, spec.host, sorted(spec.addresses), START, spec.is_gone,
    )  # fmt: skip
    for port in spec.ports:
        service_id = await pool.fetchval(
            """INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
               VALUES ($1, $2, $3, 'tcp', $4, $4) RETURNING id""",
            workspace_id, asset_id, port, START,
        )  # fmt: skip
        for name in spec.technologies:
            await pool.execute(
                """INSERT INTO technologies (workspace_id, service_id, name, first_seen, last_seen)
                   VALUES ($1, $2, $3, $4, $4)""",
                workspace_id, service_id, name, START,
            )  # fmt: skip
    for level in spec.severities:
        await pool.execute(
            """INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint,
                                            first_seen, last_seen)
               VALUES ($1, $2, 'x', 'x', $3::text, sha256(($2::uuid::text || $3)::bytea), $4, $4)""",
            workspace_id, asset_id, level, START,
        )  # fmt: skip
        await pool.execute(LOCATE_FINDINGS)
    return asset_id


async def add_project(pool: Pool, workspace_id: UUID, name: str, rules: Sequence[MembershipRule]) -> UUID:
    async with pool.acquire() as conn, conn.transaction():
        created = await create_project(conn, workspace_id, name, rules, AuditContext())
    return created.id


async def apply_changes(pool: Pool, workspace_id: UUID, asset_ids: Sequence[UUID]) -> None:
    """Evaluate assets as the projects lane does."""
    async with pool.acquire() as conn, conn.transaction():
        await membership.apply_asset_changes(conn, workspace_id, [AffectedAsset(item) for item in asset_ids])


async def evaluate_all(pool: Pool) -> None:
    """Evaluate chunks until no project is due."""
    while await evaluate_projects(pool):
        pass


async def list_members(pool: Pool, project_id: UUID) -> set[UUID]:
    rows = await pool.fetch("SELECT asset_id FROM project_assets WHERE project_id = $1", project_id)
    return {row["asset_id"] for row in rows}


async def count_changes(pool: Pool, project_id: UUID) -> Counter[str]:
    """Count the assets that events report as added to and removed from a project."""
    rows = await pool.fetch(
        """SELECT type, sum((data ->> 'assets')::int)::int AS assets FROM outbox
           WHERE starts_with(type, 'project.assets.') AND data ->> 'project_id' = $1::text GROUP BY type""",
        str(project_id),
    )
    return Counter({row["type"].rpartition(".")[2]: row["assets"] for row in rows})


@settings(
    max_examples=12,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(
    specs=st.lists(ASSET_SPECS, min_size=1, max_size=8),
    scopes=st.lists(SCOPES, min_size=1, max_size=3),
    changed=SCOPES,
    is_lane_first=st.booleans(),
)
async def test_membership_and_events_match_the_reference_model(
    pool: Pool,
    specs: list[AssetSpec],
    scopes: list[list[MembershipRule]],
    changed: list[MembershipRule],
    is_lane_first: bool,
) -> None:
    workspace_id = await insert_workspace(pool, "w")
    ids = {await insert_asset(pool, workspace_id, item): item for item in specs}
    projects = {
        await add_project(pool, workspace_id, f"p{n}", rules): rules for n, rules in enumerate(scopes)
    }

    async def check() -> None:
        for project_id, rules in projects.items():
            expected = {
                asset_id
                for asset_id, item in ids.items()
                if not item.is_gone and any(rule_matches(rule, item) for rule in rules)
            }
            assert await list_members(pool, project_id) == expected
            counts = await count_changes(pool, project_id)
            assert counts["added"] - counts["removed"] == len(expected)

    for _ in range(2):
        await (apply_changes(pool, workspace_id, list(ids)) if is_lane_first else evaluate_all(pool))
        await check()
    before = {item: await count_changes(pool, item) for item in projects}
    await evaluate_all(pool)
    await apply_changes(pool, workspace_id, list(ids))
    assert {item: await count_changes(pool, item) for item in projects} == before

    first = next(iter(projects))
    async with pool.acquire() as conn, conn.transaction():
        await update_project(conn, workspace_id, first, ProjectUpdate(1, rules=changed), AuditContext())
    projects[first] = changed
    await evaluate_all(pool)
    await check()


async def test_membership_converges_when_rules_and_assets_change_concurrently(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "CHUNK_SIZE", 7)
    nothing: frozenset[str] = frozenset()
    project_id = await add_project(pool, workspace_id, "p", [MembershipRule(RuleKind.DOMAIN, "a.test")])
    specs = [
        AssetSpec(host, nothing, nothing, frozenset(), nothing, nothing, is_gone=False)
        for host in ("x.a.test", "x.b.test") * 20
    ]
    found: list[UUID] = []

    async def discover() -> None:
        for item in specs:
            found.append(await insert_asset(pool, workspace_id, item))
            await apply_changes(pool, workspace_id, found[-3:])
            if len(found) % 10 == 0:
                await pool.execute("DELETE FROM assets WHERE id = $1", found.pop(0))

    async def change() -> None:
        for version in range(1, 11):
            rule = MembershipRule(RuleKind.DOMAIN, "b.test" if version % 2 else "a.test")
            async with pool.acquire() as conn, conn.transaction():
                await update_project(
                    conn, workspace_id, project_id, ProjectUpdate(version, rules=[rule]), AuditContext()
                )
            await asyncio.gather(evaluate_projects(pool), evaluate_projects(pool))

    await asyncio.gather(discover(), change(), evaluate_all(pool))
    await evaluate_all(pool)

    rows = await pool.fetch("SELECT id FROM assets WHERE value = 'x.a.test'")
    assert await list_members(pool, project_id) == {row["id"] for row in rows}
    async with pool.acquire() as conn, conn.transaction():
        await delete_project(conn, workspace_id, project_id, AuditContext())
    await evaluate_all(pool)
    await apply_changes(pool, workspace_id, found)
    assert await list_members(pool, project_id) == set()


@pytest.mark.core
async def test_asset_deleted_during_evaluation_does_not_keep_out_the_others(
    pool: Pool, workspace_id: UUID
) -> None:
    nothing: frozenset[str] = frozenset()
    spec = AssetSpec("x.a.test", nothing, nothing, frozenset(), nothing, nothing, is_gone=False)
    deleted, kept = [await insert_asset(pool, workspace_id, spec) for _ in range(2)]
    project_id = await add_project(pool, workspace_id, "p", [MembershipRule(RuleKind.DOMAIN, "a.test")])

    async with pool.acquire() as deleter, pool.acquire() as conn, conn.transaction():
        async with deleter.transaction():
            await deleter.execute("DELETE FROM assets WHERE id = $1", deleted)
            evaluation = asyncio.create_task(membership.evaluate_next_chunk(conn))
            await until(lambda: pool.fetchval("SELECT pg_blocking_pids($1)", conn.get_server_pid()))
        await evaluation

    assert await list_members(pool, project_id) == {kept}


@pytest.mark.slow
async def test_each_asset_is_added_once_despite_lane_restarts(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    nothing: frozenset[str] = frozenset()
    project_id = await add_project(pool, workspace_id, "p", [MembershipRule(RuleKind.DOMAIN, "a.test")])
    await evaluate_all(pool)
    spec = AssetSpec("x.a.test", nothing, nothing, frozenset(), nothing, nothing, is_gone=False)

    async with running(lane(settings, ProjectsSink())) as consumer, running(relay(settings)):
        found: list[UUID] = []
        for _ in range(5):
            fresh = [await insert_asset(pool, workspace_id, spec) for _ in range(20)]
            found += fresh
            await produce(pool, [_discovered(workspace_id, item) for item in fresh])
            await consumer.restart()

        async def are_all_in() -> bool:
            return await list_members(pool, project_id) == set(found)

        await until(are_all_in)

    assert (await count_changes(pool, project_id))["added"] == len(found)


async def test_evaluating_a_chunk_does_not_scan_all_assets(pool: Pool, workspace_id: UUID) -> None:
    target_id = await insert_target(pool, workspace_id, "domain", "test")
    await pool.execute(
        """INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
           SELECT $1, $2, 'h' || n || '.d' || n % 400 || '.test', now(), now()
           FROM generate_series(1, 20000) n""",
        workspace_id, target_id,
    )  # fmt: skip
    domains = [
        [MembershipRule(RuleKind.DOMAIN, f"d{100 * p + n}.test") for n in range(100)] for p in range(2)
    ]
    projects = [await add_project(pool, workspace_id, f"p{n}", rules) for n, rules in enumerate(domains)]
    for _ in range(4):
        await evaluate_projects(pool)
    await pool.execute(
        """INSERT INTO projects (workspace_id, name, due_at)
           SELECT $1, 'idle' || n, now() + interval '1 day' FROM generate_series(1, 2000) n""",
        workspace_id,
    )
    await pool.execute("ANALYZE assets, project_assets, project_rules, projects, pending_triggers")

    chunk = await plan(pool, membership.NEXT_ASSETS, workspace_id, None, START, 1_000)
    sync = await plan(
        pool,
        membership.SYNC_MEMBERSHIP,
        workspace_id=workspace_id,
        asset_ids=projects[:1],
        project_ids=projects,
    )
    due = await plan(pool, membership.NEXT_DUE)
    called = await plan(pool, triggers._CREATE_COMMANDS)

    assert await pool.fetchval("SELECT count(*) FROM project_assets") == 4 * membership.CHUNK_SIZE / 4
    assert len(await list_members(pool, projects[0])) == membership.CHUNK_SIZE
    for text in (chunk, sync):
        assert "Seq Scan on assets" not in text
        assert "Seq Scan on project_assets" not in text
    assert "projects_due" in due
    assert "pending_triggers" in called


def _discovered(workspace_id: UUID, asset_id: UUID) -> Envelope:
    payload = AssetDiscovered(asset_id=asset_id, target_id=asset_id, value="x.a.test", run_id=asset_id)
    return envelope(
        EVENT_CATALOG.asset.discovered,
        payload,
        workspace_id=workspace_id,
        subject=names.asset_subject(asset_id),
    )
