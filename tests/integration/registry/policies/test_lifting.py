"""Taking a scannable host out of a policy needs `policies:write`, by whatever route."""

import asyncio
import os
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote
from uuid import UUID, uuid4

import httpx2
import pytest

from api.console.app import load_routes
from runlane.bridge.bus.audit import AuditContext
from runlane.core.names import NOTICE_HEADER
from runlane.inventory import protection
from runlane.inventory.projects.membership import evaluate_next_chunk
from runlane.inventory.scopes import Scope
from runlane.inventory.targets.service import TagUpdate, update_tags
from runlane.workspaces.api_keys import Permission
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.console.client import ConsoleClient, signed_in, text_of
from tests.support.console.seed import run_lanes
from tests.support.registry.importer import Importer
from tests.support.registry.policy_claims import claim_all_hosts
from tests.support.sources import SourceHarness
from tests.support.waiting import until

pytestmark = pytest.mark.integration

EDITOR = [f"{area}:{right}" for area in ("targets", "inventory", "runs") for right in ("read", "write")]
POLICIES: dict[str, tuple[str, str, dict[str, object]]] = {
    "exclusion": ("POST", "exclusions", {}),
    "blackout window": (
        "POST",
        "blackouts",
        {"starts_at": "2020-01-01T00:00Z", "ends_at": "2090-01-01T00:00Z"},
    ),
    "rate limit": ("PUT", "rate-limits", {"per_second": 800}),
    "pause": ("POST", "pauses", {}),
    "declaration": ("PUT", "declarations", {"ports": "443"}),
}
ADD_HOST = """
WITH a AS (
  INSERT INTO assets (workspace_id, target_id, network_id, value, addresses, tags, first_seen, last_seen)
  SELECT workspace_id, id, network_id, $3, $4::text[]::inet[], $5, now(), now() FROM targets
  WHERE workspace_id = $1 AND value = $2 AND deleted_at IS NULL RETURNING id
), service AS (
  INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
  SELECT $1, id, unnest($6::int[]), 'tcp', now(), now() FROM a
)
SELECT id::text FROM a
"""
SUGGEST_DOMAIN = """
INSERT INTO related_domains (workspace_id, value, kind, host, name, domain_count, first_seen, last_seen)
VALUES ($1, 'old.test', 'certificate', 'a.test', 'old.test', 1, now(), now()) RETURNING id::text
"""
STATE = """
SELECT ARRAY(SELECT (value, tags, deleted_at)::text FROM targets ORDER BY id),
  ARRAY(SELECT (value, tags, deleted_at)::text FROM assets ORDER BY id),
  ARRAY(SELECT (kind, value)::text FROM project_rules ORDER BY id),
  ARRAY(SELECT value FROM former_coverage ORDER BY id)
"""
ADD_MANY_HOSTS = """
INSERT INTO assets (workspace_id, target_id, value, tags, first_seen, last_seen)
SELECT workspace_id, id, n || '.a.test', '{fragile}', now(), now() FROM targets, generate_series(1, 1000) n
WHERE value = 'a.test'
"""
HOSTS_READ = (
    "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relid = 'assets'::regclass"
)
IS_WAITING = """
SELECT EXISTS (SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database
               WHERE NOT granted AND datname = current_database())
"""
LIFTS = "SELECT ARRAY(SELECT data ->> 'value' FROM outbox WHERE data ->> 'action' = 'policy.lift')"


@dataclass
class Estate:
    """A workspace with an administrator, and an editor who lacks `policies:write`."""

    api: ApiHarness
    admin: Caller
    editor: Caller

    async def send(self, method: str, path: str, body: object = None) -> Any:
        response = await self.admin.http.request(method, f"/v1/{path}", json=body)
        assert response.is_success, response.text
        return response.json()

    async def add_targets(self, *lines: str, network: str | None = None) -> dict[str, str]:
        body = {"format": "csv", "text": "\n".join(lines), "network": network}
        result = await self.send("POST", "targets/import", body)
        assert not result["errors"]
        return {each["value"]: each["id"] for each in result["created"]}

    async def add_host(self, target: str, name: str, address: str = "", tags: str = "", port: int = 0) -> str:
        values = (target, name, address.split(), tags.split(), [port] if port else [])
        return str(await self.api.pool.fetchval(ADD_HOST, self.admin.workspace_id, *values))

    async def add_project(self, *rules: str) -> str:
        project = await self.send("POST", "projects", {"name": "plant", "rules": to_rules(*rules)})
        await self.evaluate_projects()
        return str(project["id"])

    async def evaluate_projects(self) -> None:
        async with self.api.pool.acquire() as conn, conn.transaction():
            while await evaluate_next_chunk(conn):
                pass

    async def restrict(self, kind: str = "exclusion", network: str | None = None, **scope: list[str]) -> str:
        method, path, body = POLICIES[kind]
        body = body | {"scope": scope} | ({"network": network} if network else {})
        return str((await self.send(method, path, body))["id"])

    async def untag(self, kind: str, tag: str, **scope: list[str]) -> httpx2.Response:
        return await self.editor.http.post(f"/v1/{kind}/tags", json={"scope": scope, "remove": [tag]})

    async def set_rules(self, project: str, *rules: str, caller: Caller | None = None) -> httpx2.Response:
        headers = {"If-Match": f'"{(await self.send("GET", f"projects/{project}"))["version"]}"'}
        return await (caller or self.editor).http.patch(
            f"/v1/projects/{project}", json={"rules": to_rules(*rules)}, headers=headers
        )

    async def create(self, line: str, network: str | None = None) -> httpx2.Response:
        body = {"format": "csv", "text": line, "network": network}
        return await self.editor.http.post("/v1/targets/import", json=body)

    async def list_scanned(self) -> set[str]:
        claimed = await claim_all_hosts(self.api.pool, self.admin.workspace_id)
        return {str(job.spec["host"]) for job in claimed.jobs}


def to_rules(*rules: str) -> list[dict[str, str]]:
    return [dict(zip(("kind", "value"), rule.split("="), strict=True)) for rule in rules]


def assert_refused(response: httpx2.Response, host: str) -> None:
    assert f"take {host} out of" in str(assert_problem(response, 403, "policy.lifted")["detail"])
    assert NOTICE_HEADER not in response.headers


def assert_lifts_nothing(response: httpx2.Response) -> None:
    assert response.is_success, response.text
    assert NOTICE_HEADER not in response.headers


@pytest.fixture
async def estate(api: ApiHarness, caller: Caller) -> AsyncIterator[Estate]:
    async with api.caller_in(caller.workspace_id, EDITOR, "editor") as editor:
        yield Estate(api, caller, editor)


# Every way in


FINDING = {"name": "Weak", "severity": "low", "location": "old.test"}
SCAN_FILE = b'{"host": "old.test", "input": "old.test", "source": "crtsh"}\n'
UNTAG_TARGET = {"scope": {"targets": ["dev.a.test"]}, "remove": ["fragile"]}
UNTAG_HOST = {"scope": {"hosts": ["pay.a.test"]}, "remove": ["fragile"]}

REQUESTS: dict[str, object] = {
    "POST /v1/targets/tags": UNTAG_TARGET,
    "DELETE /v1/targets/{target_id}": None,
    "POST /v1/hosts/tags": UNTAG_HOST,
    "POST /v1/hosts/{host_id}/annotations": {"tags": []},
    "DELETE /v1/hosts/{host_id}": None,
    "PATCH /v1/projects/{project_id}": {"rules": to_rules("port=80")},
    "POST /v1/targets": {"value": "old.test"},
    "POST /v1/targets/import": {"format": "csv", "text": "new.test\nwww.old.test"},
    "POST /v1/related-domains/accept": {"domains": ["old.test"]},
    "POST /v1/imports": SCAN_FILE,
    "POST /v1/findings": FINDING | {"create_target": True},
}
ACTIONS: dict[str, dict[str, str]] = {
    "/targets/{target_id}/tags": {"add": ""},
    "/targets/{target_id}/delete": {},
    "/inventory/hosts/{host_id}/edit": {"tags": ""},
    "/inventory/hosts/{host_id}/delete": {},
    "/projects/{project_id}/edit": {"port": "80"},
    "/targets/new": {"text": "old.test"},
    "/related-domains/accept": {},
    "/runs/new": {"target": "old.test"},
    "/runs/import": {"create_targets": "on"},
    "/findings/new": FINDING | {"create_target": "on"},
}
COMMANDS = [
    "target tag ^fragile --target dev.a.test",
    "target delete dev.a.test",
    "host tag ^fragile --host pay.a.test",
    "api DELETE hosts/{host_id}",
    "project update plant --rule port=80",
    "target create old.test",
    "target import targets.csv",
]
WAITING_COMMANDS = ["scan old.test", "run import scan.jsonl"]
"""Once permitted, these wait for their run, which would need workers."""
OTHER_WRITES = {
    "They remove nothing.": """POST /v1/projects, /projects/new, POST /v1/related-domains/reject,
        /related-domains/reject""",
    "Nobody may delete a project that a policy names.": """DELETE /v1/projects/{project_id},
        /projects/{project_id}/delete""",
    "A sync withholds targets, and deleting a source keeps its targets and tags.": """PUT /v1/sources,
        POST /v1/sources/uploads, POST /v1/sources/{source_id}/sync, DELETE /v1/sources/{source_id},
        /sources/new, /sources/upload, /sources/{source_id}/edit, /sources/{source_id}/sync,
        /sources/{source_id}/delete""",
    "Triage is exempt.": """POST /v1/findings/triage, POST /v1/findings/{finding_id}/triage,
        POST /v1/findings/{finding_id}/tickets, /findings/{finding_id}/ticket, /findings/triage,
        /findings/assign, /findings/comment, /findings/triage-all""",
}


@dataclass
class Scene:
    """An exclusion that covers a target, a host, a project's member and a deleted target."""

    estate: Estate
    policy_id: str
    ids: dict[str, str]
    domain_id: str

    async def request(self, caller: Caller, route: str) -> tuple[bool, str]:
        method, path = route.format(**self.ids).split()
        body: Any = REQUESTS[route]
        options = {"content": body} if isinstance(body, bytes) else {"json": body}
        response = await caller.http.request(method, path, headers={"If-Match": '"1"'}, **options)
        if response.is_success:
            return True, unquote(response.headers.get(NOTICE_HEADER, ""))
        return False, str(assert_problem(response, 403, "policy.lifted")["detail"])

    async def submit(self, console: ConsoleClient, action: str) -> tuple[bool, str]:
        path = action.format(**self.ids) + (f"?ids={self.domain_id}" if "accept" in action else "")
        file = ("scan.jsonl", SCAN_FILE) if action == "/runs/import" else None
        page = await console.submit(path, ACTIONS[action], file)
        assert page.status_code in (200, 403), text_of(page)
        return page.is_success, text_of(page)

    async def run(self, terminal: Terminal, command: str) -> tuple[bool, str]:
        (terminal.cwd / "targets.csv").write_text("old.test\n")
        (terminal.cwd / "scan.jsonl").write_bytes(SCAN_FILE)
        arguments = shlex.split(command.format(**self.ids))
        if arguments[0] == "scan":  # It handles signals, which only a main thread may.
            env = os.environ | {"RUNLANE_API_URL": terminal.url, "RUNLANE_API_KEY": terminal.key}
            process = await asyncio.to_thread(
                subprocess.run,
                [sys.executable, "-m", "runlane.cli", *arguments],
                capture_output=True,
                text=True,
                cwd=terminal.cwd,
                env=env,
                timeout=60,
                check=False,
            )
            return process.returncode == 0, process.stderr
        result = await terminal.run(*arguments)
        return result.code == 0, result.err


@pytest.fixture
async def scene(estate: Estate) -> Scene:
    targets = await estate.add_targets("a.test", "dev.a.test,fragile", "old.test,fragile")
    host = await estate.add_host("a.test", "pay.a.test", tags="fragile")
    await estate.add_host("a.test", "plc.a.test", port=502)
    project = await estate.add_project("port=502")
    policy_id = await estate.restrict(tags=["fragile"], projects=["plant"])
    assert_lifts_nothing(await estate.editor.http.delete(f"/v1/targets/{targets['old.test']}"))
    domain_id = await estate.api.pool.fetchval(SUGGEST_DOMAIN, estate.admin.workspace_id)
    ids = {"target_id": targets["dev.a.test"], "host_id": host, "project_id": project}
    return Scene(estate, policy_id, ids, domain_id)


async def test_every_write_to_the_inventory_is_tried_or_explained(api: ApiHarness) -> None:
    permissions = {Permission.TARGETS_WRITE, Permission.INVENTORY_WRITE}
    writes = {
        f"{method.upper()} {path}"
        for path, operations in api.app.openapi()["paths"].items()
        for method, operation in operations.items()
        if any(permissions & set(each["ApiKey"]) for each in operation.get("security", ()))
    }
    writes |= {
        each.path.replace(":uuid", "")
        for each in load_routes()
        if each.is_action and each.permission in permissions
    }
    explained = {name.strip() for names in OTHER_WRITES.values() for name in names.split(",")}

    assert writes | {"/runs/new"} == {*REQUESTS, *ACTIONS, *explained}


async def test_no_route_command_or_action_lifts_a_policy_without_the_permission(
    scene: Scene, tmp_path: Path
) -> None:
    estate = scene.estate
    api, editor = estate.api, estate.editor
    before = await api.pool.fetchrow(STATE)

    async with served(api.app) as url, signed_in(api, editor.workspace_id, "analysts") as console:
        terminal = Terminal(url, editor.key, tmp_path, api.settings)
        outcomes = {each: await scene.request(editor, each) for each in REQUESTS}
        outcomes |= {each: await scene.submit(console, each) for each in ACTIONS}
        outcomes |= {each: await scene.run(terminal, each) for each in (*COMMANDS, *WAITING_COMMANDS)}

    for way, (is_done, text) in outcomes.items():
        assert not is_done, way
        assert f"out of the exclusion {scene.policy_id}" in text, (way, text)
        assert "policies:write" in text, way
    project = await editor.http.delete(f"/v1/projects/{scene.ids['project_id']}")
    assert_problem(project, 409, "project.in_use")
    assert await api.pool.fetchrow(STATE) == before
    assert await estate.list_scanned() == {"a.test"}


@pytest.mark.parametrize("way", [*REQUESTS, *ACTIONS, *COMMANDS])
async def test_administrator_may_lift_a_policy_and_is_told_which(
    scene: Scene, tmp_path: Path, way: str
) -> None:
    api, admin = scene.estate.api, scene.estate.admin

    if way in REQUESTS:
        is_done, text = await scene.request(admin, way)
    elif way in ACTIONS:
        async with signed_in(api, admin.workspace_id, "admins") as console:
            is_done, text = await scene.submit(console, way)
    else:
        async with served(api.app) as url:
            is_done, text = await scene.run(Terminal(url, admin.key, tmp_path, api.settings), way)

    assert is_done, text
    assert f"out of the exclusion {scene.policy_id} (" in text
    (audited,) = await api.pool.fetchval(LIFTS)
    assert audited.endswith(f".test from the exclusion {scene.policy_id}")


async def test_ordinary_changes_need_no_permission(scene: Scene) -> None:
    estate, http = scene.estate, scene.estate.editor.http
    targets = await estate.add_targets("b.test,shop", "www.b.test", "c.test,fragile", "x.dev.a.test,fragile")
    plain = await estate.add_host("a.test", "www.a.test", tags="shop")
    other = (await http.post("/v1/projects", json={"name": "o", "rules": to_rules("tag=shop")})).json()["id"]
    both = {"targets": ["dev.a.test"], "hosts": ["pay.a.test"]}

    for response in (
        await http.post("/v1/targets/tags", json={"scope": both, "add": ["shop"]}),
        await estate.untag("targets", "shop", **both),
        await http.post("/v1/hosts/tags", json={"scope": both, "add": ["shop"]}),
        await estate.untag("hosts", "shop", hosts=["pay.a.test"]),
        await http.post(f"/v1/hosts/{scene.ids['host_id']}/annotations", json={"tags": ["fragile", "new"]}),
        await http.post(f"/v1/hosts/{scene.ids['host_id']}/annotations", json={"note": "Ask Kim."}),
        await http.delete(f"/v1/hosts/{plain}"),
        await estate.untag("targets", "fragile", targets=["x.dev.a.test"]),  # Its parent has the tag too.
        await http.delete(f"/v1/targets/{targets['www.b.test']}"),
        await http.delete(f"/v1/targets/{targets['c.test']}"),  # Nothing else scans its hosts.
        await estate.create("c.test,fragile\nwww.c.test"),
        await estate.create("new.test"),
        await estate.set_rules(scene.ids["project_id"], "port=502", "port=102"),
        await estate.set_rules(other, "port=80"),
        await http.delete(f"/v1/projects/{other}"),
    ):
        assert_lifts_nothing(response)
    assert await estate.api.pool.fetchval(LIFTS) == []


# What counts as lifting


@pytest.mark.parametrize("kind", POLICIES)
async def test_address_in_a_range_keeps_each_kind_of_policy(estate: Estate, kind: str) -> None:
    targets = await estate.add_targets("127.0.0.8/30", "127.0.0.9,fragile")
    policy_id = await estate.restrict(kind, tags=["fragile"])

    response = await estate.editor.http.delete(f"/v1/targets/{targets['127.0.0.9']}")

    assert_refused(response, "127.0.0.9")
    assert f"the {kind} {policy_id} (tag fragile)" in response.json()["detail"]


async def test_weekly_blackout_window_protects_although_it_has_no_end(estate: Estate) -> None:
    await estate.add_targets("a.test,fragile")
    weekly = {"weekdays": [1], "begins": "22:00", "ends": "23:00"}
    await estate.send("POST", "blackouts", {"weekly": weekly, "scope": {"tags": ["fragile"]}})

    assert_refused(await estate.untag("targets", "fragile", targets=["a.test"]), "*.a.test")


async def test_ended_policies_protect_nothing(estate: Estate) -> None:
    await estate.add_targets("a.test,fragile")
    await estate.send("DELETE", f"pauses/{await estate.restrict('pause', tags=['fragile'])}")
    await estate.restrict("blackout window", tags=["fragile"])
    await estate.api.pool.execute("UPDATE blackout_windows SET ends_at = '2021-01-01Z'")

    assert_lifts_nothing(await estate.untag("targets", "fragile", targets=["a.test"]))


async def test_name_keeps_the_protection_of_its_address(estate: Estate) -> None:
    targets = await estate.add_targets("a.test", "127.0.0.8/31,fragile", "127.0.0.20,fragile")
    await estate.add_host("a.test", "db.a.test", "127.0.0.9")
    await estate.restrict(tags=["fragile"])

    assert_refused(await estate.editor.http.delete(f"/v1/targets/{targets['127.0.0.8/31']}"), "db.a.test")
    assert_lifts_nothing(await estate.editor.http.delete(f"/v1/targets/{targets['127.0.0.20']}"))


async def test_inner_target_keeps_the_protection_of_the_outer(estate: Estate) -> None:
    targets = await estate.add_targets("a.test", "dev.a.test")
    await estate.restrict(targets=["a.test"])

    assert_refused(await estate.editor.http.delete(f"/v1/targets/{targets['a.test']}"), "*.dev.a.test")
    assert_lifts_nothing(await estate.editor.http.delete(f"/v1/targets/{targets['dev.a.test']}"))


async def test_tag_on_a_host_does_not_stand_in_for_its_subdomains(estate: Estate) -> None:
    await estate.add_targets("a.test,fragile")
    await estate.add_host("a.test", "a.test", tags="fragile")
    await estate.restrict(tags=["fragile"])

    assert_refused(await estate.untag("targets", "fragile", targets=["a.test"]), "*.a.test")
    assert_lifts_nothing(await estate.untag("hosts", "fragile", hosts=["a.test"]))


async def test_only_the_same_policy_stands_in(estate: Estate) -> None:
    await estate.add_targets("a.test,fragile", "b.test,fragile")
    await estate.restrict(tags=["fragile"], hosts=["*.a.test"])
    await estate.restrict("rate limit", targets=["b.test"])

    assert_lifts_nothing(await estate.untag("targets", "fragile", targets=["a.test"]))
    assert_refused(await estate.untag("targets", "fragile", targets=["b.test"]), "*.b.test")


async def test_tag_that_only_a_project_rule_uses_is_protected(estate: Estate) -> None:
    await estate.add_targets("a.test")
    await estate.add_host("a.test", "pay.a.test", tags="card")
    await estate.add_host("a.test", "plc.a.test", tags="card", port=502)
    await estate.add_project("tag=card", "port=502")
    await estate.restrict(projects=["plant"])

    assert_refused(await estate.untag("hosts", "card", hosts=["pay.a.test"]), "pay.a.test")
    assert_lifts_nothing(await estate.untag("hosts", "card", hosts=["plc.a.test"]))


async def test_finding_stands_in_for_another_severity_but_not_for_a_tag(estate: Estate) -> None:
    await estate.add_targets("a.test")
    finding = {"Title": "Weak", "Severity": "high", "Location": "pay.a.test"}
    await Importer(estate.api, estate.admin).run(
        f"{','.join(finding)}\n{','.join(finding.values())}\n".encode()
    )
    await estate.send("POST", "hosts/tags", {"scope": {"hosts": ["pay.a.test"]}, "add": ["fragile"]})
    project = await estate.add_project("severity=high")
    await estate.restrict(projects=["plant"])

    assert_lifts_nothing(await estate.set_rules(project, "severity=low"))
    assert_refused(await estate.set_rules(project, "severity=critical"), "pay.a.test")
    assert_lifts_nothing(await estate.set_rules(project, "severity=low", "tag=fragile"))
    assert_refused(await estate.untag("hosts", "fragile", hosts=["pay.a.test"]), "pay.a.test")


async def test_deleted_host_would_come_back_without_its_scan_results(estate: Estate) -> None:
    await estate.add_targets("a.test")
    by_port = await estate.add_host("a.test", "plc.a.test", port=502)
    by_name = await estate.add_host("a.test", "plc.dev.a.test", port=502)
    await estate.add_project("port=502", "domain=dev.a.test")
    await estate.restrict(projects=["plant"])

    assert_refused(await estate.editor.http.delete(f"/v1/hosts/{by_port}"), "plc.a.test")
    assert_lifts_nothing(await estate.editor.http.delete(f"/v1/hosts/{by_name}"))


@pytest.mark.parametrize(
    ("old", "new", "lifted"),
    [
        ("domain=dev.a.test", "domain=a.test", None),
        ("domain=a.test", "domain=dev.a.test", "*.a.test"),
        ("domain=new.a.test", "port=1", "*.new.a.test"),
        ("domain=b.test", "domain=www.b.test", None),
        ("domain=b.test", "port=1", "*.www.b.test"),
        ("domain=elsewhere.test", "port=1", None),
        ("cidr=127.0.0.0/8", "cidr=127.0.0.0/16", "127.1.0.0/30"),
        ("cidr=127.1.0.0/16", "cidr=127.1.0.0/24", None),
        ("cidr=127.1.0.1/32", "port=1", "127.1.0.1"),
        ("cidr=127.0.0.0/24", "port=1", "plc.a.test"),
        ("cidr=127.0.0.0/24", "cidr=127.0.0.8/30", None),
        ("cidr=2001:db8::/32", "port=1", None),
        ("tag=shop", "domain=b.test", None),
        ("tag=shop", "port=1", "*.www.b.test"),
        ("port=502", "port=1", "plc.a.test"),
        ("port=502", "domain=plc.a.test", None),
        ("port=502", "cidr=127.0.0.9/32", None),
        ("port=1", "port=2", None),
    ],
)
async def test_new_rules_must_cover_what_can_be_scanned(
    estate: Estate, old: str, new: str, lifted: str | None
) -> None:
    await estate.add_targets("a.test", "www.b.test,shop", "127.1.0.0/30")
    await estate.add_host("a.test", "plc.a.test", "127.0.0.9", port=502)
    project = await estate.add_project(old)
    await estate.restrict(projects=["plant"])

    response = await estate.set_rules(project, new)

    if lifted:
        assert_refused(response, lifted)
    else:
        assert_lifts_nothing(response)


async def test_lifted_host_is_found_in_a_later_chunk(estate: Estate, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protection, "CHUNK_SIZE", 1)
    await estate.add_targets("a.test,fragile", "b.test,fragile")
    await estate.restrict(tags=["fragile"], targets=["a.test"])

    assert_refused(await estate.untag("targets", "fragile", tags=["fragile"]), "*.b.test")


async def test_policy_protects_only_its_own_network(estate: Estate) -> None:
    await estate.send("POST", "networks", {"name": "site", "cidrs": ["10.1.0.0/16"]})
    inside = await estate.add_targets("a.test,fragile", network="site")
    outside = await estate.add_targets("a.test,fragile")
    await estate.restrict(network="site", tags=["fragile"])

    assert_refused(await estate.untag("targets", "fragile", targets=[inside["a.test"]]), "*.a.test")
    assert_lifts_nothing(await estate.untag("targets", "fragile", targets=[outside["a.test"]]))
    assert_lifts_nothing(await estate.editor.http.delete(f"/v1/targets/{inside['a.test']}"))
    assert_lifts_nothing(await estate.create("www.a.test"))
    assert_refused(await estate.create("www.a.test", "site"), "*.www.a.test")


async def test_another_workspace_is_not_bound(scene: Scene) -> None:
    api = scene.estate.api
    async with api.caller("theirs", EDITOR) as caller:
        theirs = Estate(api, caller, caller)
        assert_lifts_nothing(await theirs.create("old.test\na.test\ndev.a.test,fragile"))
        assert_lifts_nothing(await theirs.untag("targets", "fragile", targets=["dev.a.test"]))

    assert_refused(await scene.estate.create("old.test"), "*.old.test")


async def test_concurrent_changes_cannot_each_remove_one_of_two_reasons(estate: Estate) -> None:
    await estate.add_targets("a.test,fragile")
    project = await estate.add_project("domain=a.test")
    await estate.restrict(tags=["fragile"], projects=["plant"])
    pool = estate.api.pool
    untag = TagUpdate(Scope(targets=["a.test"]), remove=["fragile"])

    async with pool.acquire() as conn, conn.transaction():
        await update_tags(conn, estate.admin.workspace_id, untag, AuditContext())
        editing = asyncio.create_task(estate.set_rules(project, "port=1"))
        await until(lambda: pool.fetchval(IS_WAITING))

    assert_refused(await editing, "*.a.test")


# Deleting a target and adding it again


@pytest.mark.parametrize(
    ("deleted", "added", "lifted"),
    [
        ("dev.a.test", "dev.a.test", "*.dev.a.test"),
        ("dev.a.test", "a.test", "*.dev.a.test"),
        ("dev.a.test", "www.dev.a.test", "*.www.dev.a.test"),
        ("dev.a.test", "a.test,fragile", None),
        ("dev.a.test", "xdev.a.test", None),
        ("127.0.0.9", "127.0.0.8/30", "127.0.0.9"),
        ("127.0.0.9", "127.0.0.10", None),
        ("127.0.0.8/30", "127.0.0.9", "127.0.0.9"),
        ("127.0.0.8/30", "127.0.0.0/24", "127.0.0.8/30"),
        ("127.0.0.8/30", "127.0.0.12/30\na.test", None),
    ],
)
async def test_new_target_cannot_bring_back_protected_hosts(
    estate: Estate, deleted: str, added: str, lifted: str | None
) -> None:
    targets = await estate.add_targets(f"{deleted},fragile")
    await estate.restrict(tags=["fragile"])
    assert_lifts_nothing(await estate.editor.http.delete(f"/v1/targets/{targets[deleted]}"))

    response = await estate.create(added)

    if lifted:
        assert_refused(response, lifted)
    else:
        assert_lifts_nothing(response)


async def test_tagged_host_is_remembered_until_its_last_policy_is_deleted(estate: Estate) -> None:
    targets = await estate.add_targets("a.test")
    await estate.add_host("a.test", "pay.a.test", tags="fragile")
    policy_id = await estate.restrict(tags=["fragile"])
    pause_id = await estate.restrict("pause", tags=["fragile"])
    await estate.send("DELETE", f"targets/{targets['a.test']}")

    assert_lifts_nothing(await estate.create("www.pay.a.test"))
    assert_refused(await estate.create("a.test"), "pay.a.test")
    await estate.send("DELETE", f"exclusions/{policy_id}")
    assert_refused(await estate.create("a.test"), "pay.a.test")
    await estate.send("DELETE", f"pauses/{pause_id}")
    assert_lifts_nothing(await estate.create("a.test"))
    assert await estate.api.pool.fetchval("SELECT count(*) FROM former_coverage") == 0


async def test_rule_cannot_be_removed_while_its_target_is_away(estate: Estate) -> None:
    project = await estate.add_project("domain=a.test", "domain=b.test", "cidr=127.0.0.0/8")
    await estate.restrict(projects=["plant"])

    assert_lifts_nothing(await estate.set_rules(project, "domain=b.test"))
    assert_lifts_nothing(await estate.set_rules(project, "port=1", caller=estate.admin))

    assert_refused(await estate.create("a.test"), "*.a.test")
    assert_refused(await estate.create("127.9.0.0/30"), "127.9.0.0/30")
    assert_lifts_nothing(await estate.create("b.test"))


async def test_released_part_of_a_deleted_target_stays_released(scene: Scene) -> None:
    await scene.estate.add_targets("www.old.test")

    assert_lifts_nothing(await scene.estate.create("x.www.old.test"))
    assert_refused(await scene.estate.create("mail.old.test"), "*.mail.old.test")


# Sources


async def test_sync_withholds_a_protected_host_until_an_administrator_releases_it(scene: Scene) -> None:
    estate = scene.estate
    sources = SourceHarness(estate.api, estate.editor)
    await run_lanes(estate.api)

    source = await sources.upload("list", "www.old.test\nnew.test\n", create_targets=True)
    source = await sources.sync(source)
    await run_lanes(estate.api)

    assert (source["status"], source["outside"]) == ("synced", 1)
    assert f"take *.www.old.test out of the exclusion {scene.policy_id}" in source["warning"]
    assert await estate.list_scanned() == {"a.test", "new.test"}
    inbox = (await estate.send("GET", "notifications"))["items"]
    (told,) = (each for each in inbox if each["type"] == "target.withheld")
    assert told["text"] == "Source dns needs permission to add the protected target www.old.test"
    assert (told["events"], told["data"]["description"]) == (1, source["warning"])

    await estate.add_targets("www.old.test")

    assert (await sources.sync(source))["warning"] is None
    assert "www.old.test" in await estate.list_scanned()


async def test_source_keeps_its_hosts_protected_when_it_drops_them_or_is_deleted(estate: Estate) -> None:
    sources = SourceHarness(estate.api, estate.editor)
    await estate.add_targets("c.test")
    await sources.upload("list", "a.test\nb.test\n", create_targets=True)
    await estate.restrict(tags=["source:dns"])

    source = await sources.upload("list", "a.test\n", create_targets=True)
    assert_lifts_nothing(await estate.editor.http.delete(f"/v1/sources/{source['id']}"))

    assert await estate.list_scanned() == {"c.test"}


# Cost


@pytest.mark.parametrize("change", ["tags", "host", "target", "rules"])
async def test_change_that_touches_no_policy_reads_no_other_host(estate: Estate, change: str) -> None:
    targets = await estate.add_targets("a.test", "b.test,shop")
    host = await estate.add_host("b.test", "www.b.test", tags="shop")
    pool, workspace_id = estate.api.pool, estate.admin.workspace_id
    await pool.execute(ADD_MANY_HOSTS)
    await estate.add_project("port=502", "tag=fragile")
    await estate.restrict(tags=["fragile"], projects=["plant"])
    await pool.execute("ANALYZE assets")
    changes = {
        "tags": protection.Change(target_ids=[UUID(targets["a.test"])], tags=["shop"]),
        "host": protection.Change(host_ids=[UUID(host)], is_deletion=True),
        "target": protection.Change(target_ids=[UUID(targets["b.test"])], is_deletion=True),
        "rules": protection.Change(project_id=uuid4()),
    }

    async with pool.acquire() as conn, conn.transaction():
        before = await conn.fetchval(HOSTS_READ)
        async with protection.guard(conn, workspace_id, changes[change], AuditContext()):
            pass
        assert await conn.fetchval(HOSTS_READ) - before <= 2
