"""Addresses and ranges in lists, and the pages that connect names, addresses and services."""

import json
from pathlib import Path
from typing import Any, Final

import pytest
import pytest_asyncio

from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.console.client import links_of, select, signed_in, text_of
from tests.support.factories import LOCATE_FINDINGS

pytestmark = pytest.mark.integration

ADDRESSES: Final = {
    "corp.test": ["127.5.0.1"],
    "db.corp.test": ["127.5.0.14"],
    "db-2.corp.test": ["127.5.0.140"],
    "a.db.corp.test": ["127.5.0.14", "2001:db8::14"],
    "x.eu.corp.test": ["127.5.1.1", "2001:db8:1::1"],
    "127.5.0.14": ["127.5.0.14"],
}
"""Each host has the port 22 on its first address, a finding, and the port 80 on its last address."""
DB: Final = {"db.corp.test", "a.db.corp.test", "127.5.0.14"}

_INSERT: Final = """
WITH host AS (
  INSERT INTO assets (workspace_id, target_id, value, addresses, records, first_seen, last_seen)
  SELECT $1, id, $2, $3::text[]::inet[], jsonb_build_object('A', $3[1:1]), now(), now() FROM targets
  WHERE workspace_id = $1 AND runlane_path(NULL, $2) ^@ path RETURNING id
), open AS (
  SELECT id, $3[1]::inet AS address, 22 AS port FROM host
  UNION SELECT id, $3[cardinality($3)]::inet, 80 FROM host
), port AS (
  INSERT INTO ports (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
  SELECT $1, *, 'tcp', now(), now() FROM open
), service AS (
  INSERT INTO asset_services (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
  SELECT $1, *, 'tcp', now(), now() FROM open
)
INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint, first_seen,
                             last_seen)
SELECT $1, id, 'weak', 'Weak', 'low', sha256($2::bytea), now(), now() FROM host
"""


@pytest_asyncio.fixture
async def target_id(api: ApiHarness, caller: Caller) -> str:
    await caller.http.post("/v1/targets", json={"value": "127.5.0.14/31"})
    target = (await caller.http.post("/v1/targets", json={"value": "corp.test"})).json()
    for host, addresses in ADDRESSES.items():
        await api.pool.execute(_INSERT, caller.workspace_id, host, addresses)
    await api.pool.execute(LOCATE_FINDINGS)
    return str(target["id"])


async def fetch(caller: Caller, path: str, **query: Any) -> list[dict[str, Any]]:
    return list((await caller.http.get(f"/v1/{path}", params=query)).raise_for_status().json()["items"])


async def list_hosts(caller: Caller, path: str = "hosts", **query: Any) -> set[str]:
    rows = await fetch(caller, path, **query)
    return {host for row in rows for host in (row.get("host") or row["value"], *row.get("other_hosts", ()))}


@pytest.mark.usefixtures("target_id")
async def test_address_or_range_matches_the_names_that_resolve_there(caller: Caller) -> None:
    cases = {
        "127.5.0.14": DB,
        "127.5.0.14/32": DB,
        "::ffff:127.5.0.14": DB,
        "127.5.0.1": {"corp.test"},
        "127.5.0.128/25": {"db-2.corp.test"},
        "0.0.0.0/0": set(ADDRESSES),
        "[2001:DB8:0::14]": {"a.db.corp.test"},
        "2001:db8::/32": {"a.db.corp.test", "x.eu.corp.test"},
        "::/0": {"a.db.corp.test", "x.eu.corp.test"},
    }
    for text, expected in cases.items():
        for path in ("hosts", "services", "findings"):
            assert await list_hosts(caller, path, host=text) == expected, (path, text)
            assert await list_hosts(caller, path, search=text) == expected, (path, text)
    mixed = ["127.5.0.1", "127.5.1.1", "2001:db8::/64", "db.corp.test"]
    assert await list_hosts(caller, host=mixed) == set(ADDRESSES) - {"db-2.corp.test", "127.5.0.14"}
    assert await list_hosts(caller, search="127.5.1.9/24", host="2001:db8::/32") == {"x.eu.corp.test"}
    assert await list_hosts(caller, "targets", host="127.5.1.0/24") == {"corp.test"}
    assert await list_hosts(caller, "targets", search="127.5.0.15") == {"127.5.0.14/31"}
    assert await list_hosts(caller, "targets", search="127.5.0.14") == {"127.5.0.14/31", "corp.test"}
    assert_problem(await caller.http.get("/v1/hosts?host=127.6.0.0/16"), 404, "host.not_found")


@pytest.mark.usefixtures("target_id")
async def test_services_match_only_the_addresses_on_which_they_listen(
    api: ApiHarness, caller: Caller
) -> None:
    assert [row["port"] for row in await fetch(caller, "services", host="2001:db8:1::1")] == [80]
    assert [row["port"] for row in await fetch(caller, "services", search="[2001:db8:1::1]:80")] == [80]
    await api.pool.execute("UPDATE ports SET address = '2001:db8:1::1' WHERE address = '127.5.1.1'")
    assert len(await fetch(caller, "services", host="2001:db8:1::1")) == 2


@pytest.mark.usefixtures("target_id")
async def test_alias_is_where_its_ports_are_open(api: ApiHarness, caller: Caller) -> None:
    await api.pool.execute(
        """INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
           SELECT workspace_id, target_id, 'www.corp.test', now(), now()
           FROM assets WHERE value = 'corp.test'"""
    )
    open_port = """INSERT INTO ports (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
        SELECT workspace_id, id, '127.5.0.1', 443, 'tcp', now(), now()
        FROM assets WHERE value = 'www.corp.test'"""
    for change, is_there in (
        (open_port, True),
        ("UPDATE ports SET missed = 1", False),
        ("UPDATE ports SET missed = 0", True),
        ("UPDATE assets SET missed = 1", False),
        ("UPDATE assets SET missed = 0", True),
        ("UPDATE assets SET stale_at = now()", False),
        ("UPDATE assets SET stale_at = NULL", True),
        ("UPDATE assets SET addresses = '{127.5.0.9}' WHERE addresses = '{}'", False),
    ):
        await api.pool.execute(change)
        assert ("www.corp.test" in await list_hosts(caller, host="127.5.0.1")) == is_there, change


@pytest.mark.usefixtures("target_id")
async def test_search_accepts_a_final_dot_and_unicode(api: ApiHarness, caller: Caller) -> None:
    name = "xn--bcher-kva.corp.test"
    await api.pool.execute("UPDATE assets SET value = $1 WHERE value = 'db-2.corp.test'", name)
    for text, host in (("X.eu.corp.test.", "x.eu.corp.test"), ("Bücher.corp.test", name), ("bücher", name)):
        for path in ("hosts", "services", "findings"):
            assert await list_hosts(caller, path, search=text) == {host}, (path, text)


@pytest.mark.usefixtures("target_id")
async def test_version_that_looks_like_an_address_is_found(api: ApiHarness, caller: Caller) -> None:
    await api.pool.execute("UPDATE asset_services SET version = '1.21.4.1' WHERE address = '127.5.0.1'")
    assert await list_hosts(caller, "services", search="1.21.4.1") == {"corp.test"}


@pytest.mark.usefixtures("target_id")
async def test_runs_and_tags_do_not_follow_an_address_to_its_names(api: ApiHarness, caller: Caller) -> None:
    definition = {"name": "ports", "jobs": {"ports": {"run": "portprobe"}}}
    refused = await caller.http.post(
        "/v1/runs", json={"definition": definition, "scope": {"hosts": ["127.5.0.1"]}}
    )
    assert_problem(refused, 404, "host.not_found")
    scope = {"hosts": ["127.5.0.0/24"]}
    (await caller.http.post("/v1/runs", json={"definition": definition, "scope": scope})).raise_for_status()
    assert {row[0] for row in await api.pool.fetch("SELECT host FROM run_hosts")} == {
        "127.5.0.14",
        "127.5.0.15",
    }
    await caller.http.post("/v1/targets/tags", json={"scope": scope, "add": ["db"]})
    assert await list_hosts(caller, "targets", tag="db") == {"127.5.0.14/31"}


@pytest.mark.usefixtures("target_id")
async def test_hosts_sort_by_their_riskiest_open_finding(api: ApiHarness, caller: Caller) -> None:
    await api.pool.execute(
        """INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, status, fingerprint,
                                        first_seen, last_seen)
           SELECT workspace_id, id, 'other', 'Other', severity, status, sha256(uuid_send(uuidv7())),
             now(), now()
           FROM assets JOIN (VALUES ('db.corp.test', 'critical', 'open'), ('db.corp.test', 'medium', 'open'),
             ('corp.test', 'high', 'open'), ('corp.test', 'high', 'open'),
             ('x.eu.corp.test', 'critical', 'false_positive')) v (value, severity, status) USING (value)"""
    )
    await api.pool.execute(LOCATE_FINDINGS)
    names, query = [], {"sort": "-risk", "limit": "1"}
    while query.get("after", True):
        page = (await caller.http.get("/v1/hosts", params=query)).json()
        names += [row["value"] for row in page["items"]]
        query["after"] = page["next"]
    assert names[:2] == ["db.corp.test", "corp.test"]
    assert sorted(names) == sorted(ADDRESSES)


async def test_domain_page_has_its_tree_records_and_changes(
    api: ApiHarness, caller: Caller, target_id: str
) -> None:
    await api.pool.execute(
        """UPDATE assets SET addresses = '{127.5.0.2}', last_seen = now() WHERE value = 'db-2.corp.test';
           UPDATE asset_services SET closed_at = clock_timestamp() WHERE address = '127.5.1.1'"""
    )
    async with signed_in(api, caller.workspace_id) as console:
        rows, following = [], [f"/targets/{target_id}?limit=3"]
        while following:
            page = await console.open(following[0])
            rows += [
                (len(row.css(".branch > i")), " ".join(row.text(separator=" ").split()))
                for row in select(page, "tr:has(.branch)")
            ]
            following = links_of(page, "[rel=next]")
        found = await console.open(f"/targets/{target_id}?search=2001:db8:1::/48")
    assert rows == [
        (0, "corp.test 127.5.0.1 22 80 1 low ? Not scanned"),
        (1, "db-2.corp.test 127.5.0.2 – No current address 22 80 1 low ? Not scanned"),
        (1, "db.corp.test 127.5.0.14 22 80 1 low ? Not scanned"),
        (1, "db.corp.test – –"),  # The second page repeats the parent.
        (2, "a.db.corp.test 127.5.0.14 22 2001:db8::14 80 1 low ? Not scanned"),
        (1, "eu.corp.test – –"),
        (2, "x.eu.corp.test 127.5.1.1 – 2001:db8:1::1 80 1 low ? Not scanned"),
    ]
    assert text_of(found, ".branch") == "eu.corp.test x.eu.corp.test"
    changes, records = (" ".join(each.text(separator=" ").split()) for each in select(page, ".row tbody"))
    assert changes.startswith("– Closed x.eu.corp.test:22")
    assert "Moved db-2.corp.test 127.5.0.2" in changes
    assert "New x.eu.corp.test:80" in changes
    assert records == "A 127.5.0.1"


async def test_address_shows_nothing_from_the_other_addresses_of_a_name(
    api: ApiHarness, caller: Caller, target_id: str
) -> None:
    await api.pool.execute(
        """INSERT INTO ports (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
           SELECT workspace_id, asset_id, '127.5.1.1', 80, 'tcp', now(), now() FROM ports
           WHERE address = '2001:db8:1::1';
           UPDATE asset_services SET service = 'redis', product = 'Redis' WHERE address = '2001:db8:1::1';
           UPDATE finding_locations SET address = '2001:db8:1::1'
           WHERE asset_id = (SELECT id FROM assets WHERE value = 'x.eu.corp.test')"""
    )
    async with signed_in(api, caller.workspace_id) as console:
        first = await console.open("/inventory/addresses/127.5.1.1")
        second = await console.open("/inventory/addresses/2001:db8:1::1")
        tree = await console.open(f"/targets/{target_id}?search=x.eu")
        for link in links_of(second, "[data-label=Ports] a, .counts a"):
            assert "x.eu.corp.test" in text_of(await console.open(link), "tbody")
    cells = "[data-label='Open findings'], [data-label=Ports], [data-label=Software]"
    assert text_of(first, cells) == "? Not scanned 22 80 – –"
    assert text_of(second, cells) == "1 low ? Not scanned 80 Redis"
    assert text_of(tree, ".pairs") == "127.5.1.1 22 80 2001:db8:1::1 80 redis"


async def test_names_and_addresses_link_to_each_other(
    api: ApiHarness, caller: Caller, target_id: str
) -> None:
    ids = {row["value"]: f"/inventory/hosts/{row['id']}" for row in await fetch(caller, "hosts")}
    async with signed_in(api, caller.workspace_id) as console:
        assert "/inventory/addresses/2001:db8::14" in links_of(await console.open(ids["a.db.corp.test"]))
        assert ids["a.db.corp.test"] in links_of(await console.open("/inventory/addresses/2001:DB8:0::14"))
        assert ids["db.corp.test"] in links_of(await console.open(ids["127.5.0.14"]))
        shared = await console.open("/inventory/addresses/127.5.0.14")
        assert {ids[host] for host in DB} == set(links_of(shared)) & set(ids.values())
        assert text_of(shared, "[data-label='Other names']") == "2 more 1 more"
        others = await console.open(links_of(shared, "[data-label='Other names'] a")[0])
        assert len(select(others, "tr[data-key]")) == 3
        assert len(select(shared, "[data-label=Finding]")) == len(DB)

        await api.pool.execute("UPDATE assets SET addresses = '{}', missed = 1 WHERE value ^@ 'db-2'")
        assert (await console.http.get("/inventory/addresses/127.5.0.140")).status_code == 404
        await caller.http.delete(f"/v1/targets/{target_id}")
        for text in ("127.5.0.1", "corp.test", "127.5.0", "fe80::1%25eth0", "%00"):
            assert (await console.http.get(f"/inventory/addresses/{text}")).status_code == 404, text


@pytest.mark.usefixtures("target_id")
async def test_status_column_appears_only_for_exceptions(api: ApiHarness, caller: Caller) -> None:
    async with signed_in(api, caller.workspace_id) as console:
        assert not select(await console.open("/inventory"), "[data-label=Status]")
        await api.pool.execute("UPDATE assets SET stale_at = now() WHERE value = 'corp.test'")
        assert text_of(await console.open("/inventory"), "[data-label=Status] .status") == "! Stale"


@pytest.mark.usefixtures("target_id")
async def test_commands_show_the_names_of_an_address_but_never_rescan_them(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        shown = json.loads((await terminal.run("host", "show", "2001:db8::14", "--json")).out)
        listed = await terminal.run("host", "service", "list", "--search", "127.5.1.0/24")
        for address in ("127.5.0.1", "127.5.0.0/29", "2001:db8::14"):
            assert (await terminal.run("host", "rescan", address, "--timeout", "0")).code == 3, address
    assert (shown["names"], [row["port"] for row in shown["services"]]) == (["a.db.corp.test"], [80])
    assert ("x.eu.corp.test" in listed.out, "db.corp.test" in listed.out) == (True, False)
