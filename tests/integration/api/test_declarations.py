"""Declaring exposure and deciding about ports, through the API, the CLI and the console."""

import pytest

from tests.support.api_harness import assert_problem, served
from tests.support.cli import Terminal
from tests.support.console.client import signed_in, text_of

pytestmark = pytest.mark.integration

ADD_HOSTS = """
WITH a AS (
  INSERT INTO assets (workspace_id, target_id, network_id, value, tags, first_seen, last_seen)
  SELECT workspace_id, id, network_id, name || '.lab.test', ARRAY[tag], now(), now()
  FROM targets, (VALUES ('wiki', 'staff'), ('app', 'staff'), ('www', 'public')) v (name, tag)
  WHERE workspace_id = $1 RETURNING id, value)
INSERT INTO asset_services (workspace_id, asset_id, port, protocol, access, title, first_seen, last_seen)
SELECT $1, a.id, port, protocol, access, '<b>Title</b>', now(), now() FROM a JOIN (VALUES
  ('wiki', 443, 'tcp', 'open'), ('wiki', 22, 'tcp', NULL), ('wiki', 161, 'udp', NULL),
  ('app', 443, 'tcp', 'unknown'), ('app', 8443, 'tcp', 'login'), ('www', 443, 'tcp', 'open'),
  ('www', 22, 'tcp', NULL)) s (name, port, protocol, access) ON a.value = name || '.lab.test'
"""
SUMMARIES = "SELECT data FROM outbox WHERE type = 'target.violations_expected' ORDER BY id"
STAFF = {"scope": {"tags": ["staff"]}, "ports": " 443,80", "requires_login": True}


async def add_hosts(api, caller):
    await api.add_target(caller)
    await api.pool.execute(ADD_HOSTS, caller.workspace_id)


async def read_ports(caller, field="standing", **filters):
    rows = (await caller.http.get("/v1/open-ports", params=filters)).json()["items"]
    return {f"{row['host'].partition('.')[0]}:{row['port']}": row[field] for row in rows}


async def decide(caller, choice, *names):
    ids = await read_ports(caller, "id")
    body = {"services": [ids[name] for name in names], "choice": choice}
    return await caller.http.post("/v1/open-ports/decisions", json=body)


async def test_saving_previews_the_violations_and_sends_one_summary(api, caller):
    await add_hosts(api, caller)
    assert set((await read_ports(caller)).values()) == {"undeclared"}

    saved, again = [(await caller.http.put("/v1/declarations", json=STAFF)).json() for _ in range(2)]

    assert (saved, saved["ports"], saved["violation_count"]) == (again, "80,443", 3)
    (summary,) = await api.pool.fetch(SUMMARIES)
    named = "app.lab.test:8443 is open, wiki.lab.test:22 is open, wiki.lab.test:443 opens without a login."
    assert summary["data"]["description"].startswith(named)
    assert await api.pool.fetchval("SELECT count(*) FROM vulnerabilities") == 0
    assert await read_ports(caller) == {
        "wiki:443": "login_missing",
        "wiki:22": "port_not_allowed",
        "app:443": "cannot_tell",
        "app:8443": "port_not_allowed",
        "www:443": "undeclared",
        "www:22": "undeclared",
    }
    assert sorted(await read_ports(caller, access="open")) == ["wiki:443", "www:443"]
    services = (await caller.http.get("/v1/services", params={"access": "login"})).json()["items"]
    assert [each["port"] for each in services] == [8443]


async def test_host_must_satisfy_every_declaration_and_one_scope_has_one(api, caller):
    await add_hosts(api, caller)
    await caller.http.put("/v1/declarations", json={"ports": "443,8443"})
    await caller.http.put("/v1/declarations", json=STAFF)
    await caller.http.put("/v1/declarations", json={"scope": STAFF["scope"], "ports": "22,443"})

    everyone, staff = (await caller.http.get("/v1/declarations")).json()["items"]
    wrong = [name for name, each in (await read_ports(caller)).items() if each != "intended"]
    assert (sorted(wrong), staff["requires_login"]) == (["app:8443", "wiki:22", "www:22"], False)

    assert (await caller.http.delete(f"/v1/declarations/{everyone['id']}")).is_success
    assert (await read_ports(caller))["wiki:22"] == "intended"


async def test_decision_changes_one_port_of_one_host_and_outlasts_the_host(api, caller):
    await add_hosts(api, caller)
    await caller.http.put("/v1/declarations", json=STAFF)
    before = await read_ports(caller)

    await decide(caller, "intended", "wiki:22", "wiki:443")
    await decide(caller, "private", "www:443", "www:22", "app:443", "app:8443")
    await api.pool.execute("DELETE FROM assets")
    await api.pool.execute(ADD_HOSTS, caller.workspace_id)

    assert await read_ports(caller) == {
        "wiki:443": "intended",
        "wiki:22": "intended",
        "app:443": "port_not_allowed",
        "app:8443": "port_not_allowed",  # Asking for a login does not allow the port.
        "www:443": "login_missing",
        "www:22": "port_not_allowed",
    }
    await decide(caller, "undecided", *before)
    assert await read_ports(caller) == before


async def test_declaration_and_decision_apply_only_in_their_own_network(api, caller):
    await caller.http.post("/v1/networks", json={"name": "office", "cidrs": ["10.1.0.0/16"]})
    await caller.http.post("/v1/targets", json={"value": "lab.test", "network": "office"})
    await add_hosts(api, caller)

    async def list_ssh_ports():
        rows = (await caller.http.get("/v1/open-ports", params={"port": 22})).json()["items"]
        return [row for row in rows if row["host"] == "www.lab.test"]

    saved = (
        await caller.http.put("/v1/declarations", json={"ports": "443,8443", "network": "office"})
    ).json()
    ids = {row["standing"]: row["id"] for row in await list_ssh_ports()}
    assert (saved["violation_count"], sorted(ids)) == (2, ["port_not_allowed", "undeclared"])

    choices = {ids["port_not_allowed"]: "intended", ids["undeclared"]: "private"}
    for service_id, choice in choices.items():
        await caller.http.post("/v1/open-ports/decisions", json={"services": [service_id], "choice": choice})

    decisions = {row["id"]: row["decision"] for row in await list_ssh_ports()}
    assert [decisions[each] for each in choices] == ["open", "closed"]


async def test_accepting_a_public_front_page_keeps_the_other_paths_private(api, caller):
    await add_hosts(api, caller)
    await caller.http.put("/v1/declarations", json=STAFF | {"public_paths": ["/"]})

    await decide(caller, "intended", "wiki:443", "www:443")

    assert await read_ports(caller, "decision", access="open") == {"wiki:443": "open", "www:443": "public"}


@pytest.mark.parametrize(
    ("body", "code"),
    [
        ({}, "declaration.empty"),
        ({"ports": "https"}, "declaration.ports"),
        ({"ports": ""}, "declaration.ports"),
        ({"ports": "443", "public_paths": ["/"]}, "declaration.public_paths"),
        ({"requires_login": True, "public_paths": ["https://www.lab.test/"]}, "declaration.public_paths"),
    ],
)
async def test_declaration_that_says_nothing_or_is_malformed_is_refused(caller, body, code):
    assert_problem(await caller.http.put("/v1/declarations", json=body), 422, code)


async def test_declaring_needs_the_permission_and_stays_in_its_workspace(api, caller):
    await add_hosts(api, caller)
    saved = (await caller.http.put("/v1/declarations", json={"ports": "none"})).json()
    await decide(caller, "private", "www:443")
    decision = {"services": [saved["violations"][0]["id"]], "choice": "intended"}

    async with api.caller_in(
        caller.workspace_id, ["runs:read", "inventory:read", "inventory:write"]
    ) as reader:
        assert (await reader.http.put("/v1/declarations", json=STAFF)).status_code == 403
        assert (await decide(reader, "intended", "www:22")).status_code == 403
    async with api.caller_in(caller.workspace_id, ["policies:write"]) as blind:
        assert (await blind.http.put("/v1/declarations", json=STAFF)).json()["violations"] == []
    async with api.caller("other") as other:
        await add_hosts(api, other)
        assert set((await read_ports(other)).values()) == {"undeclared"}
        assert (await other.http.delete(f"/v1/declarations/{saved['id']}")).status_code == 404
        assert (await other.http.post("/v1/open-ports/decisions", json=decision)).status_code == 404
    assert set((await read_ports(caller)).values()) == {"port_not_allowed"}


async def test_command_line(api, caller, tmp_path):
    await add_hosts(api, caller)
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)

        async def run(line):
            return await terminal.run("policy", "exposure", *line.split())

        saved = await run("set --tag staff --ports 443,8443 --public-path /health")
        accepted = await run("review --accept wiki.lab.test:22 --private www.lab.test:443")
        unknown = await run("review --accept wiki.lab.test:22 --private www.lab.test:8080")
        listed = await run("review --access open")
        (declaration,) = (await run("list --json")).json["items"]
        deleted = await run(f"delete {declaration['id']}")

    assert "which the next scan reports: 2." in saved.err
    assert "wiki.lab.test\t22\t-\t-\tintended\topen" in accepted.out
    assert "No scan has found www.lab.test:8080 open" in unknown.err
    assert listed.out.count("login_missing") == 2
    assert (declaration["requires_login"], declaration["public_paths"], deleted.code) == (
        True,
        ["/health"],
        0,
    )


async def test_console(api, caller):
    await add_hosts(api, caller)
    ids = await read_ports(caller, "id")
    async with signed_in(api, caller.workspace_id) as member:
        form = {"tag": "staff", "ports": "443", "requires_login": "on", "public_paths": "/health\r\n/docs"}
        saved = await member.submit("/exposure/declarations/new", form)
        await member.submit(f"/exposure/intended?ids={ids['wiki:22']}&ids={ids['app:8443']}", {})
        (declaration,) = (await caller.http.get("/v1/declarations")).json()["items"]
        page = await member.open("/exposure")
        path = f"/exposure/declarations/{declaration['id']}"
        await member.submit(f"{path}/edit", {"requires_login": "", "public_paths": ""})
        (edited,) = (await caller.http.get("/v1/declarations")).json()["items"]
        await member.submit(f"{path}/delete", {})

    assert "The inventory shows 3 violations" in text_of(saved)
    assert declaration["public_paths"] == ["/docs", "/health"]
    assert text_of(page).count("Accepted as an open port") == 2
    assert "<b>Title" not in page.text
    assert (edited["id"], edited["requires_login"]) == (declaration["id"], False)
    assert (await caller.http.get("/v1/declarations")).json()["items"] == []
