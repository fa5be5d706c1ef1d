"""Members who are limited to projects. New routes are covered automatically."""

import re
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final
from uuid import UUID, uuid4

import asyncpg
import httpx2
import pytest
import pytest_asyncio
from starlette.routing import Route

from api.console.app import load_routes
from api.console.project_routes import PERSONAL_ROUTES, PROJECT_ROUTES
from runlane.alerts.integrations.sender import ClaimedDelivery, claim_deliveries
from runlane.alerts.messages.model import TICKET_REQUESTED
from runlane.alerts.messages.scopes import limit_to_scope
from runlane.alerts.messages.service import describe_events
from runlane.alerts.notifications.model import may_notify
from runlane.bridge.bus import checkpoints, outbox
from runlane.bridge.events import LEAVES, Envelope
from runlane.bridge.events.policy import is_deliverable
from runlane.db.connection import Pool
from runlane.db.project_limits import limit_to_projects, whole_workspace
from runlane.inventory.projects.membership import evaluate_next_chunk
from runlane.workspaces import members
from runlane_sdk.scope import Scope
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.bus.delivery_harness import build_event, open_delivery_harness
from tests.support.bus.inboxes import notify
from tests.support.console.client import (
    MEMBER,
    ConsoleClient,
    any_path,
    create_link,
    form_values,
    links_of,
    select,
    signed_in,
    text_of,
    use_link,
)
from tests.support.console.seed import fill_path, seed_workspace
from tests.support.registry.estate import ENV, Estate

pytestmark = pytest.mark.integration

OWN: Final = "shop-team@acme.test"
OTHER: Final = "zebra-team@acme.test"
_OTHER_NAMES: Final = (
    *("ci.acme.test", "127.9.0.3", "Build dashboard", "Jetty", "Git repository", "git-repository"),
    *("files.acme.test", "127.9.0.4", "Index of /", "Apache", "Directory listing", "Acme Corporation"),
    *(".git/HEAD", "zebra", "127.8.0.0", "acme-brand.test", "Weekly perimeter", "edge-01", "SIEM"),
)  # fmt: skip
"""Of the project Zebra, of the hosts in no project, and of the workspace's runs and settings."""
_OTHER_IDS: Final = """
WITH hosts AS (SELECT id FROM assets WHERE value <> 'shop.acme.test'),
  services AS (SELECT id FROM asset_services WHERE asset_id IN (TABLE hosts))
SELECT id::text FROM (
  TABLE hosts UNION TABLE services UNION SELECT id FROM screenshots WHERE service_id IN (TABLE services)
  UNION SELECT id FROM vulnerabilities WHERE asset_id IN (TABLE hosts) AND name <> 'Shared weakness'
  UNION SELECT id FROM projects WHERE name = 'Zebra') found
"""
_SHARE: Final = """
UPDATE assets SET tags = '{zebra-tag}', note = 'zebra note', addresses = addresses || '127.9.0.2'::inet
WHERE value = 'ci.acme.test';
UPDATE asset_services SET address = '127.9.0.2'
WHERE port = 22 AND asset_id = (SELECT id FROM assets WHERE value = 'ci.acme.test');
INSERT INTO asset_origins (workspace_id, asset_id, kind, reference, first_via, last_via, first_seen,
  last_seen)
SELECT workspace_id, id, 'certificate', '', 'ci.acme.test', 'ci.acme.test', now(), now() FROM assets;
UPDATE vulnerabilities SET name = 'Shared weakness', evidence = url, reproduction = url, matched_at = url
WHERE url ^@ 'https://ci.acme.test' AND check_id = 'missing-hsts';
INSERT INTO finding_locations (workspace_id, finding_id, asset_id, observed_id, key, url, first_seen,
  last_seen)
SELECT v.workspace_id, v.id, a.id, v.id, 'shared', 'https://shop.acme.test/', now(), now()
FROM vulnerabilities v, assets a WHERE v.name = 'Shared weakness' AND a.value = 'shop.acme.test';
"""
_QUERIES: Final = (
    "?view=groups", "?_csv=2", "?_csv=1", "?q=acme", "?q=.test", "?search=acme", "?sort=-risk",
    "?gone=true", "?host=*.acme.test", "?host=127.9.0.0/24", "?host=ci.acme.tes", "?tag=zebr",
    "?target=acme.test", "?target=127.8.0.1", "?run={run_id}", "?host_id={host_id}", "?service={service_id}",
    "?project=Zebr", "?project={project_id}", "?ids={finding_id}",
)  # fmt: skip
_PUBLIC: Final = ("/docs", "/v1/openapi.json", "/healthz", "/readyz", "/console")


@dataclass(frozen=True, slots=True)
class Teams:
    shop: ConsoleClient
    """A member of the most powerful group, limited to the project Shop."""
    member_id: UUID
    own: dict[str, str]
    other: dict[str, str]
    """IDs by path parameter name. The inventory's belong to the project Zebra."""
    shared_id: str


async def _find(pool: Pool, source: str) -> str:
    return str(await pool.fetchval(f"SELECT id FROM {source}"))  # noqa: S608


async def _limit(caller: Caller, member_id: object, projects: list[str] | None) -> httpx2.Response:
    return await caller.http.put(f"/v1/members/{member_id}/projects", json={"projects": projects})


@pytest_asyncio.fixture
async def caller(api: ApiHarness) -> AsyncIterator[Caller]:
    """A caller who may also manage operators."""
    async with api.caller("acme", ("*", "platform:admin")) as found:
        yield found


@pytest_asyncio.fixture
async def teams(api: ApiHarness, caller: Caller) -> AsyncIterator[Teams]:
    pool, workspace_id = api.pool, caller.workspace_id
    async with pool.acquire() as conn, conn.transaction():
        member = await members.save_member(conn, workspace_id, OWN, members.OPERATORS)
        other_member = await members.save_member(conn, workspace_id, OTHER, "analysts")
    own = await seed_workspace(api, caller)  # This fills both inboxes, before their members are limited.
    project = {"name": "Zebra", "rules": [{"kind": "domain", "value": "ci.acme.test"}]}
    assert (await caller.http.post("/v1/projects", json=project)).is_success
    for name, repository in (("Shop", "acme/shop"), ("Zebra", "acme/zebra")):
        tracker = {"kind": "github", "name": f"{name} tracker", "config": {"repository": repository}}
        body = tracker | {"secrets": {"token": "t"}, "scope": {"projects": [name]}}
        response = await caller.http.post("/v1/integrations", json=body)
        assert response.is_success, response.text
    await pool.execute(_SHARE)
    assert (await _limit(caller, member.id, ["Shop"])).json()["projects"] == ["Shop"]
    assert (await _limit(caller, other_member.id, ["Zebra"])).is_success
    async with pool.acquire() as conn, conn.transaction():
        while await evaluate_next_chunk(conn):
            pass
        events = await outbox.read(conn, 1, await checkpoints.get_last_sequence(conn), 10_000)
    rule = {"name": "default", "min_severity": "info"}
    assert (await caller.http.put("/v1/notifications/rules", json=rule)).is_success
    await notify(pool, [event.envelope for event in events])
    own["screenshot_id"] = await _find(pool, "screenshots WHERE url LIKE '%shop%'")
    other = own | {
        "finding_id": own["other_finding_id"],
        "host_id": await _find(pool, "assets WHERE value = 'ci.acme.test'"),
        "service_id": await _find(pool, "asset_services WHERE title = 'Build dashboard'"),
        "screenshot_id": await _find(pool, "screenshots WHERE url LIKE '%ci.acme%'"),
        "project_id": await _find(pool, "projects WHERE name = 'Zebra'"),
        "address": "127.9.0.3",
    }
    shared_id = await _find(pool, "vulnerabilities WHERE name = 'Shared weakness'")
    async with signed_in(api, workspace_id, subject=OWN) as shop:
        yield Teams(shop, member.id, own, other, shared_id)


def _find_leaks(response: httpx2.Response, secrets: Iterable[str]) -> list[str]:
    """Return the secrets in a response, except those that the request itself sent."""
    text, sent = response.text.lower(), str(response.url).lower()
    return [each for each in secrets if each.lower() in text and each.lower() not in sent]


def test_open_routes_exist() -> None:
    assert {route.path for route in load_routes()} >= PROJECT_ROUTES | PERSONAL_ROUTES


@pytest.mark.slow
async def test_no_route_shows_or_changes_anything_of_another_project(api: ApiHarness, teams: Teams) -> None:
    http, secrets = teams.shop.http, [*_OTHER_NAMES, *(row[0] for row in await api.pool.fetch(_OTHER_IDS))]
    csrf = {"_csrf": form_values(await teams.shop.open("/account/theme"))["_csrf"]}
    findings = "SELECT v::text FROM vulnerabilities v WHERE id = ANY ($1::uuid[]) ORDER BY id"
    before = await api.pool.fetch(findings, secrets[len(_OTHER_NAMES) :])
    links: set[str] = set()

    async def request(method: str, path: str, **data: object) -> httpx2.Response:
        response = await http.request(method, path, data={**csrf, **data} if method == "POST" else None)
        assert response.status_code < 500, (method, path)
        assert not _find_leaks(response, secrets), (method, path)
        return response

    for route in load_routes():
        own, other = fill_path(route.path, teams.own), fill_path(route.path, teams.other)
        methods = ("GET", "POST") if route.is_action else ("GET",)
        if route.path in ("/live", "/account/sign-out"):  # One never ends, and the other ends the session.
            continue
        if route.path not in PROJECT_ROUTES | PERSONAL_ROUTES:
            for method in methods:
                assert (await request(method, other)).status_code == 403, (method, other)
            continue
        links.update(links_of(await request("GET", own)))
        for method in methods:
            if own != other:
                assert (await request(method, other)).status_code == 404, (method, other)
        if route.is_action:
            await request("GET", f"{own}?ids={teams.other['finding_id']}")
            change = {"comment": "Mine", "due_on": "2099-01-01", "status": "accepted", "reason": "Mine"}
            await request(
                "POST", f"{own}?ids={teams.other['finding_id']}", ids=teams.other["finding_id"], **change
            )
        elif route.path in PROJECT_ROUTES and own == other:
            for query in _QUERIES:
                await request("GET", own + fill_path(query, teams.other))
    for format_name in ("html", "json", "csv", "sarif"):
        assert "Shared weakness" in (await request("POST", "/report", format=format_name)).text
    assert f"/findings/{teams.shared_id}" in links
    for link in sorted(links - {"/live"}):  # No page offers what the member cannot open.
        assert (await request("GET", link)).status_code == 200, link
    assert await api.pool.fetch(findings, secrets[len(_OTHER_NAMES) :]) == before

    # The REST API, its streams and MCP take only API keys, which a limited member cannot create.
    cookie = {"Cookie": "; ".join(f"{name}={value}" for name, value in http.cookies.items())}
    routes = [each for each in api.app.routes if isinstance(each, Route) and each.path != "/"]
    assert len(routes) > 150
    for number, each in enumerate(each for each in routes if not each.path.startswith(_PUBLIC)):
        transport = httpx2.ASGITransport(api.app, client=(f"192.0.{number // 250}.{number % 250}", 1))
        async with httpx2.AsyncClient(transport=transport, base_url="http://localhost") as client:
            for method in each.methods or ():
                response = await client.request(method, any_path(each.path), headers=cookie)
                assert response.status_code == 401, (method, each.path)


@pytest.mark.slow
async def test_member_works_on_their_own_findings(api: ApiHarness, caller: Caller, teams: Teams) -> None:
    shop, finding = teams.shop, teams.own["finding_id"]
    assert "3 findings" in text_of(await shop.open("/findings"))
    assert text_of(await shop.open("/"), ".badges") == "Only your projects"
    assert "Critical 1 High 0 Medium 0 Low 2 " in text_of(await shop.open("/"), ".stats")
    assert "Low 2 2" in text_of(await shop.open("/progress"))
    typo = text_of(await shop.http.get("/findings?host=shpo.acme.test"))
    assert "Did you mean 'shop.acme.test'?" in typo
    assert "runlane" not in typo
    inbox = text_of(await shop.open("/notifications"))
    assert "Environment file exposed on shop.acme.test" in inbox
    assert "Shared weakness on shop.acme.test" in inbox
    assert "Environment file exposed" in text_of(await shop.open("/notifications?project=Shop"))
    for query in ("project=Zebra", "host=ci.acme.test", "tag=zebra-tag"):
        assert (await shop.http.get(f"/notifications?{query}")).status_code == 404

    assert "Retest started." in (await shop.submit(f"/findings/{finding}/retest")).text
    retest = await shop.submit(f"/findings/{teams.shared_id}/retest")
    assert "Retesting" in text_of(retest)
    assert not _find_leaks(retest, _OTHER_NAMES)
    assert "Queued for Shop tracker." in (await shop.submit(f"/findings/{finding}/ticket")).text
    refused = await shop.submit(f"/findings/{finding}/ticket", {"integration": "Zebra tracker"})
    assert refused.status_code == 404

    form = await shop.open(f"/findings/assign?ids={finding}")
    assert {OWN, MEMBER} <= {option.text() for option in select(form, "option")}
    assert "cannot see 1 of the findings" in text_of(await shop.submit(form, {"assignee": OTHER}))
    assert (await shop.submit(form, {"assignee": OWN})).status_code == 200
    await shop.submit("/findings/triage-all", {"status": "confirmed", "reason": "Checked"})
    confirmed = (await caller.http.get("/v1/findings", params={"status": "confirmed"})).json()["items"]
    assert len(confirmed) == 3
    assert all("shop.acme.test" in each["hosts"] for each in confirmed)

    # The filter, the policy and the check of an assignee agree that it has left a project where it is clear.
    change = "UPDATE finding_locations SET status = $1, ended_at = $2 WHERE key = 'shared'"
    await api.pool.execute(change, "resolved", datetime.now(UTC))
    listed = await caller.http.get("/v1/findings", params={"project": "Shop"})
    assert (finding in listed.text, teams.shared_id in listed.text) == (True, False)
    assert (await shop.http.get(f"/findings/{teams.shared_id}")).status_code == 404
    assigned = await caller.http.post(f"/v1/findings/{teams.shared_id}/triage", json={"assignee": OWN})
    assert_problem(assigned, 422, "finding.assignee")
    await api.pool.execute(change, "open", None)

    # Deleting their only project leaves them with nothing, not with everything.
    assert (await caller.http.delete(f"/v1/projects/{teams.own['project_id']}")).is_success
    assert (await caller.http.get(f"/v1/members/{teams.member_id}")).json()["projects"] == []
    for path in ("/", "/findings", "/inventory", "/search?q=acme"):
        assert not _find_leaks(await shop.open(path), ["shop.acme.test", *_OTHER_NAMES]), path
    await _limit(caller, teams.member_id, None)
    assert "ci.acme.test" in text_of(await shop.open("/inventory"))


async def test_invitation_keeps_its_limit_when_it_is_renewed(caller: Caller) -> None:
    invitation = {"email": OWN, "group": "viewers"}
    unknown = await caller.http.post("/v1/members", json=invitation | {"projects": ["Shop"]})
    assert_problem(unknown, 404, "project.not_found")
    await caller.http.post("/v1/members", json=invitation | {"projects": []})

    assert (await caller.http.post("/v1/members", json=invitation)).json()["projects"] == []


async def test_console_invites_a_member_to_a_project(caller: Caller, console: ConsoleClient) -> None:
    project = {"name": "Shop, EU", "rules": [{"kind": "domain", "value": "shop.acme.test"}]}
    project_id = (await caller.http.post("/v1/projects", json=project)).json()["id"]

    await console.submit("/members/invite", {"email": OWN, "projects": project_id})

    listed = await console.open("/members")
    assert f"{OWN} Invited by ana@acme.test viewers Shop, EU" in text_of(listed)
    path = [link for link in links_of(listed) if "/projects" in link and "/members" in link][-1]
    assert form_values(await console.open(path))["projects"] == [project_id]


async def test_limited_administrator_loses_their_keys(api: ApiHarness, caller: Caller) -> None:
    async with signed_in(api, caller.workspace_id, "admins", OWN) as console:
        created = await console.submit("/keys/new", {"name": "mine", "permissions": "inventory:read"})
        assert created.status_code == 200
        member_id = await _find(api.pool, "members")
        assert_problem(await _limit(caller, member_id, []), 409, "member.last_administrator")
        async with api.pool.acquire() as conn, conn.transaction():
            await members.save_member(conn, caller.workspace_id, MEMBER, "admins")
        assert_problem(await _limit(caller, member_id, []), 409, "member.last_administrator")
        await use_link(api, await create_link(api, caller.workspace_id, "admins"))

        assert (await _limit(caller, member_id, [])).is_success

        assert (await console.http.get("/keys/new")).status_code == 403
    assert await api.pool.fetchval("SELECT revoked_at FROM api_keys WHERE name = 'mine'")


async def test_limit_survives_an_error_in_the_whole_workspace(api: ApiHarness, caller: Caller) -> None:
    await api.add_target(caller)
    count = "SELECT count(*) FROM targets"
    async with api.app.state.resources.transaction(caller.workspace_id) as conn, limit_to_projects(conn, []):
        async with whole_workspace(conn):
            assert await conn.fetchval(count) == 1
        with pytest.raises(asyncpg.DivisionByZeroError):
            async with whole_workspace(conn):
                await conn.execute("SELECT 1 / 0")

        assert await conn.fetchval(count) == 0
        for statement in ("SELECT FROM jobs", "DELETE FROM assets"):
            with pytest.raises(asyncpg.InsufficientPrivilegeError):
                async with conn.transaction():
                    await conn.execute(statement)


async def test_ticket_of_a_shared_finding_shows_only_the_team_s_host(
    api: ApiHarness, caller: Caller, teams: Teams
) -> None:
    for name, tracker in (("shop.acme.test", "Shop tracker"), ("ci.acme.test", "Zebra tracker")):
        path = f"/v1/findings/{teams.shared_id}/tickets"
        assert (await caller.http.post(path, json={"integration": tracker})).is_success
        tracker_id = await api.pool.fetchval("SELECT id FROM integrations WHERE name = $1", tracker)
        async with api.pool.acquire() as conn, conn.transaction():
            await conn.execute("DELETE FROM deliveries WHERE type <> $1", TICKET_REQUESTED)
            batch = await claim_deliveries(conn, tracker_id, api.app.state.resources.keyring)
        assert batch
        assert set(re.findall(r"\w+\.acme\.test", str(batch.deliveries[0].text))) == {name}
        assert batch.deliveries[0].text.command.startswith(f"https://{name}")

    assert "Shop tracker" in (page := await teams.shop.open(f"/findings/{teams.shared_id}")).text
    assert not _find_leaks(page, _OTHER_NAMES)
    for order in ("project", "due"):
        listed = await teams.shop.open(f"/findings?sort={order}")
        assert "Shop tracker" in text_of(listed, "[data-label=Ticket]")
        assert not _find_leaks(listed, _OTHER_NAMES)
    assert (await teams.shop.http.get("/findings?sort=ticket")).status_code == 400
    outside = {"integration": "Zebra tracker"}
    refusal = await caller.http.post(f"/v1/findings/{teams.own['finding_id']}/tickets", json=outside)
    assert_problem(refusal, 404, "tracker.not_found")

    shared = {"kind": "github", "name": "All", "config": {"repository": "a/b"}, "secrets": {"token": "t"}}
    assert (await caller.http.post("/v1/integrations", json=shared)).is_success
    path = f"/findings/{teams.shared_id}/ticket"
    refused = await teams.shop.submit(path, {"integration": "All", "link": "7"})
    assert "Ask an administrator to link 7" in text_of(refused)


def _build_every_event(workspace_id: UUID, teams: Teams) -> list[Envelope]:
    """Build each type of event, singly and in a digest, about what the project Shop shares with Zebra."""
    ids = teams.own | {"vulnerability_id": teams.shared_id, "member_id": str(teams.member_id)}
    texts = {"url": "https://ci.acme.test/", "assignee": OTHER, "changes": [f"Assigned to {OTHER}."]}
    events = []
    for name in filter(lambda name: is_deliverable(name) or may_notify(name), LEAVES):
        is_finding, is_own = name.startswith("vulnerability."), name.startswith(("asset.", "project."))
        data = dict(build_event(workspace_id, name, ids | {"asset_id": ids["host_id"]}).data)
        others = texts | {"asset_id": teams.other["host_id"]} if is_finding else {}
        if {"run_id", "schedule_id"} & data.keys() and not (is_finding or is_own):
            others = dict.fromkeys(("name", "reason", "question"), "zebra")
        data |= {field: value for field, value in others.items() if field in data}
        kind = next(
            (
                each
                for each in ("vulnerability", "asset", "job", "target", "schedule", "run", "project")
                if f"{each}_id" in data
            ),
            "work_item",
        )
        variants = (
            [data, data | {"project_id": teams.other["project_id"], "name": "Zebra"}]
            if "project_id" in data
            else [data]
        )
        events += [
            Envelope(uuid4(), name, workspace_id, f"{kind}/{each.get(f'{kind}_id')}", each, attributes)
            for each in variants
            for attributes in ({}, {"cause": "bulk"}, {"cause": "bulk"})
        ]
    return events


@pytest.mark.slow
async def test_nothing_that_a_team_gets_names_another_team_or_a_page_that_it_cannot_open(
    api: ApiHarness, caller: Caller, teams: Teams
) -> None:
    pool, events = api.pool, _build_every_event(caller.workspace_id, teams)
    secrets = [*_OTHER_NAMES, *(row[0] for row in await pool.fetch(_OTHER_IDS))]
    mail = {"host": "127.0.0.1", "sender": "a@acme.test", "recipients": ["b@acme.test"]}
    types = ["asset.*", "vulnerability.*", "job.*", "target.*", "workflow.*", "scan.*", "project.*"]
    settings: dict[str, dict[str, object]] = {
        "email": {"config": mail},
        "slack": {"secrets": {"url": "https://hooks.example.com/a"}},
        "webhook": {"config": {"url": "https://hooks.example.com/a"}},
    }
    for project in ("Zebra", "Shop", "All"):
        for kind, values in settings.items():
            scope = {} if project == "All" else {"projects": [project]}
            body = {"kind": kind, "name": f"{project} {kind}", "types": types, "scope": scope, **values}
            response = await caller.http.post("/v1/integrations", json=body)
            assert response.is_success, response.text
    await pool.execute(
        """UPDATE vulnerabilities SET assignee_id = (SELECT id FROM members WHERE subject = $1)
           WHERE id = $2""",
        *(OTHER, teams.shared_id),
    )
    await pool.execute("UPDATE job_histories SET project_id = NULL; DELETE FROM notifications")
    async with open_delivery_harness(api.settings, pool, caller.workspace_id) as harness:
        await harness.enqueue(*events)
        await pool.execute("UPDATE deliveries SET due_at = now()")

        async def receive(pattern: str) -> list[ClaimedDelivery]:
            found: list[ClaimedDelivery] = []
            for row in await pool.fetch("SELECT id FROM integrations WHERE name LIKE $1", pattern):
                async with pool.acquire() as conn, conn.transaction():
                    while batch := await claim_deliveries(conn, row["id"], harness.keyring):
                        found += batch.deliveries
                        await conn.execute("DELETE FROM deliveries WHERE claimed_at IS NOT NULL")
            return found

        personal = """SELECT DISTINCT i.name FROM deliveries JOIN integrations i ON i.id = integration_id
                      WHERE body ->> 'recipient' = $1"""
        assert [row[0] for row in await pool.fetch(personal, OWN)] == ["Shop email"]
        received, everything = await receive("Shop %"), await receive("All slack")
    await notify(pool, events)
    pages = [await teams.shop.open("/notifications?limit=200")]
    for format_name in ("html", "json", "csv", "sarif"):
        pages.append(await caller.http.get("/v1/report", params={"project": "Shop", "format": format_name}))
        pages.append(await teams.shop.submit("/report", {"format": format_name}))

    assert {"vulnerability.detected", "workflow.run.failed", "project.summarized"} <= {
        e.type for e in received
    }
    assert any(each.entries for each in received)
    for each in received:
        text = f"{each.text} {each.body} {each.entries}".lower()
        assert not [secret for secret in secrets if secret.lower() in text], text
    for page in pages:
        assert "Shared weakness" in page.text
        assert not _find_leaks(page, secrets), page.url
    links = {each.text.url.removeprefix("/console") for each in received if each.text.url}
    for link in sorted(links | set(links_of(pages[0])) - {"/live"}):
        assert (await teams.shop.http.get(link)).status_code == 200, link
    for name in (
        "ci.acme.test",
        OTHER,
        "Run failed: zebra",
        "/runs/",
    ):  # Without a scope, nothing is left out.
        assert any(name in str(each.text) for each in everything), name


@pytest.mark.slow
async def test_team_is_told_the_name_of_its_own_run_but_not_of_a_host_that_left(
    api: ApiHarness, caller: Caller, teams: Teams
) -> None:
    ids = teams.own | {"vulnerability_id": teams.other["finding_id"], "asset_id": teams.other["host_id"]}
    events = [
        build_event(caller.workspace_id, e, ids) for e in ("workflow.run.failed", "vulnerability.resolved")
    ]
    await api.pool.execute("UPDATE job_histories SET project_id = $1", ids["project_id"])
    async with api.pool.acquire() as conn:
        limited = await limit_to_scope(conn, Scope(projects=[ids["project_id"]]), events)
        run, finding = await describe_events(conn, limited)

    assert run.title == "Run failed: some-name"
    assert finding.title.endswith(" on a host outside this scope")
    assert finding.url == f"/console/findings?project={ids['project_id']}"


@pytest.mark.slow
async def test_each_team_s_report_has_only_the_matches_on_its_host(api: ApiHarness, caller: Caller) -> None:
    hosts = ["a.lab.test", "b.lab.test"]
    estate = Estate(api, caller, {name: ["127.3.0.1"] for name in hosts}, {"127.3.0.1": {ENV}})
    await estate.scan("lab.test")
    for name in hosts:
        await estate.post("projects", name=name, rules=[{"kind": "domain", "value": name}])
    async with api.pool.acquire() as conn, conn.transaction():
        while await evaluate_next_chunk(conn):
            pass

    [finding] = await estate.findings()
    assert finding["hosts"] == hosts
    for name in hosts:
        report = await caller.http.get("/v1/report", params={"project": name, "format": "json"})
        [shown] = report.json()["findings"]
        assert set(re.findall(r"\w+\.lab\.test", report.text)) == {name}
        assert (shown["evidence"] is not None) == (name in finding["evidence"])
