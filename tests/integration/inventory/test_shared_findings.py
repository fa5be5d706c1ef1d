"""One finding per weakness, however many names and addresses lead to it."""

from typing import Any
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from runlane.alerts.messages.model import EventSummary
from runlane.alerts.messages.scopes import limit_to_scope
from runlane.alerts.messages.service import describe_events
from runlane.bridge.events.filters import EventFacts
from runlane.inventory.event_filters import select_events
from runlane.inventory.merging.assets import list_known_names
from runlane.inventory.statistics import summaries
from runlane.inventory.targets.overlaps import request_recount
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.scope import Scope
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.estate import ENV, PORTS, REDIS, Estate

pytestmark = [pytest.mark.integration, pytest.mark.slow]

RANGE = "127.3.0.0/29"


@pytest.fixture
def estate(api: ApiHarness, caller: Caller) -> Estate:
    return Estate(api, caller)


async def test_service_is_checked_once_for_ten_names(estate: Estate) -> None:
    estate.names = {f"db{number}.lab.test": ["127.3.0.1"] for number in range(10)}
    estate.servers = {"127.3.0.1": {REDIS}}

    await estate.scan("lab.test")

    assert estate.checked.count(("netcheck", "127.3.0.1", 6379)) == 1
    [finding] = await estate.findings()
    assert (finding["hosts"], finding["addresses"]) == (sorted(estate.names), ["127.3.0.1"])
    assert await estate.findings(host="db7.lab.test") == [finding]


@pytest.mark.parametrize("weak", ["127.3.0.1", "127.3.0.6"])
async def test_addresses_of_a_site_take_turns(estate: Estate, weak: str) -> None:
    addresses = [f"127.3.0.{number}" for number in range(1, 7)]
    estate.names = {"www.lab.test": addresses}
    estate.servers = {address: {ENV} if address == weak else set() for address in addresses}

    for _ in range(2):
        await estate.scan("lab.test")
        assert sum(tool == "webcheck" for tool, _, _ in estate.checked) == 4

    assert [(each["status"], each["addresses"]) for each in await estate.findings()] == [("open", [weak])]


@pytest.mark.parametrize("is_shared", [False, True])
async def test_names_on_the_same_nodes_share_only_what_one_node_shows_for_both(
    estate: Estate, is_shared: bool
) -> None:
    nodes = {"a.lab.test": "127.3.0.1", "b.lab.test": "127.3.0.2"}
    estate.names = {name: list(nodes.values()) for name in nodes}
    estate.servers = {address: {ENV} for address in nodes.values()}
    estate.fixed = set() if is_shared else {*nodes.items()}

    await estate.scan("lab.test")

    found = sorted((each["hosts"], each["addresses"]) for each in await estate.findings())
    apart = [(["a.lab.test"], ["127.3.0.2"]), (["b.lab.test"], ["127.3.0.1"])]
    assert found == ([(list(nodes), list(nodes.values()))] if is_shared else apart)
    assert estate.events["vulnerability.detected"] == len(found)


@pytest.mark.parametrize("is_dismissed", [False, True])
async def test_findings_are_combined_when_a_later_scan_shows_one_site(
    estate: Estate, is_dismissed: bool
) -> None:
    estate.names = {"a.lab.test": ["127.3.0.1"], "b.lab.test": ["127.3.0.1"]}
    estate.servers, estate.evidence = {"127.3.0.1": {ENV}}, {"a.lab.test": "Seen by another tool"}
    await estate.scan("lab.test")
    first, second = await estate.findings()
    if is_dismissed:
        await estate.post(f"findings/{first['id']}/triage", status="accepted", reason="Reviewed")

    estate.evidence = {}
    await estate.scan("lab.test")

    [finding] = await estate.findings(status="open")
    assert finding["hosts"] == (second["hosts"] if is_dismissed else list(estate.names))


@pytest.mark.parametrize("kept", ["a.lab.test", "b.lab.test"])
async def test_run_that_combines_findings_lists_no_duplicate(estate: Estate, kept: str) -> None:
    estate.names = {"a.lab.test": ["127.3.0.1"], "b.lab.test": ["127.3.0.1"]}
    estate.servers, estate.evidence = {"127.3.0.1": {ENV}}, {kept: "Seen by another tool"}
    await estate.scan("lab.test")
    [finding] = await estate.findings(host=kept)
    await estate.post(f"findings/{finding['id']}/triage", status="confirmed", reason="Reviewed")
    estate.evidence = {}

    run_id = await estate.scan("lab.test")

    report = await estate.caller.http.get("/v1/report", params={"format": "json", "run": str(run_id)})
    assert [each["id"] for each in report.json()["findings"]] == [finding["id"]]


async def test_site_is_resolved_only_when_all_addresses_are_clear(estate: Estate) -> None:
    estate.names = {"www.lab.test": ["127.3.0.1", "127.3.0.2"]}
    estate.servers = {"127.3.0.1": {ENV}, "127.3.0.2": {ENV}}
    await estate.scan("lab.test")

    for fixed, expected in (("127.3.0.1", "open"), ("127.3.0.2", "resolved")):
        estate.servers[fixed] = set()
        await estate.scan("lab.test")
        assert [each["status"] for each in await estate.findings()] == ["open"]
        await estate.scan("lab.test")
        assert [each["status"] for each in await estate.findings()] == [expected]


async def test_weak_node_that_leaves_its_name_is_not_resolved(estate: Estate) -> None:
    estate.names = {"www.lab.test": ["127.3.0.1", "127.3.0.2"]}
    estate.servers = {"127.3.0.1": {ENV, REDIS}, "127.3.0.2": set()}
    await estate.scan("lab.test")
    estate.names = {"www.lab.test": ["127.3.0.2"]}

    for _ in range(2):
        await estate.scan("lab.test")
        assert {address for _, address, _ in estate.checked} == {"127.3.0.2"}

    reason = "The name no longer has the address on which it was seen."
    assert [(each["status"], each["status_reason"]) for each in await estate.findings()] == [
        ("open", reason)
    ] * 2


@pytest.mark.slow
async def test_only_the_host_that_leaves_a_shared_finding_is_told(estate: Estate) -> None:
    estate.names = {"a.lab.test": ["127.3.0.1"], "b.lab.test": ["127.3.0.1"]}
    estate.servers = {"127.3.0.1": {ENV}}
    await estate.scan("lab.test")
    [detected] = [each.data for each in estate.envelopes if each.type == "vulnerability.detected"]
    estate.fixed = {"a.lab.test"}
    for _ in range(3):
        await estate.scan("lab.test")
    [event] = [each for each in estate.envelopes if each.type == "vulnerability.cleared"]

    own, other = Scope(hosts=["a.lab.test"]), Scope(hosts=["b.lab.test"])
    async with estate.api.pool.acquire() as conn:
        told = [
            await select_events(conn, event.workspace_id, EventFilter(scope=each), [EventFacts.of(event)])
            for each in (own, other)
        ]
        [message] = await describe_events(conn, await limit_to_scope(conn, own, [EventSummary.of(event)]))
    assert (detected["host"] in estate.names, detected["port"], list(map(len, told))) == (True, 80, [1, 0])
    assert message.title.startswith("Ended on a.lab.test")
    assert "b.lab.test" not in str(message)


async def test_shared_finding_outlives_the_host_that_it_was_named_after(estate: Estate) -> None:
    estate.names, estate.servers = {"www.lab.test": ["127.3.0.1"]}, {"127.3.0.1": {ENV}}
    await estate.scan("lab.test")
    await estate.scan(RANGE)
    [before] = await estate.findings()

    assert (await estate.caller.http.delete(f"/v1/hosts/{before['host_id']}")).is_success

    [after] = await estate.findings()
    assert (after["id"], after["url"]) == (before["id"], "http://127.3.0.1/.env")


async def test_each_address_is_checked_in_its_own_protocol(estate: Estate) -> None:
    estate.names = {"mix.lab.test": ["127.3.0.1", "127.3.0.2"]}
    estate.servers = {"127.3.0.1": {ENV}, "127.3.0.2": set()}
    estate.protocols = {("127.3.0.2", 80): "ssh"}

    run_id = await estate.scan("lab.test")

    statement = (
        "SELECT tool_id, spec FROM jobs WHERE run_id = $1 AND tool_id ~ 'check' AND spec -> 'port' = '80'"
    )
    jobs = await estate.api.pool.fetch(statement, run_id)
    assert sorted((tool, spec["address"], spec["service"]) for tool, spec in jobs) == [
        ("netcheck", "127.3.0.1", "http"),
        ("netcheck", "127.3.0.2", "ssh"),
        ("webcheck", "127.3.0.1", "http"),
    ]


async def test_rankings_count_machines(estate: Estate) -> None:
    sites = {"blog.lab.test": ["127.3.0.2"], "shop.lab.test": ["127.3.0.2"]}
    estate.names = {"cache.lab.test": "db.lab.test", "db.lab.test": ["127.3.0.1"], **sites}
    estate.servers = {"127.3.0.1": {REDIS, ENV}, "127.3.0.2": {ENV}}
    estate.fixed = {"127.3.0.2"}
    await estate.scan(RANGE)
    for name in sites:  # Another ETag makes it another site.
        estate.fixed = {other for other in sites if other != name}
        await estate.scan("lab.test")
        estate.etag = name

    async def list_by_risk(**filters: str) -> list[str]:
        ranked, params = [], {"sort": "-risk", "limit": "2", **filters}
        while params.get("after", True):
            page = (await estate.caller.http.get("/v1/hosts", params=params)).json()
            ranked += [each["value"] for each in page["items"]]
            params["after"] = page["next"]
        return sorted(ranked)

    overview = (await estate.caller.http.get("/v1/report?format=json")).json()["overview"]

    expected = [(["db.lab.test", "cache.lab.test", "127.3.0.1"], 2), *(([name], 1) for name in sites)]
    assert [(e["hosts"], sum(e["severities"].values())) for e in overview["worst_machines"]] == expected
    assert overview["affected_machines"] == 3
    assert await list_by_risk() == await list_by_risk(target="lab.test") == sorted(["db.lab.test", *sites])
    assert await list_by_risk(host="cache.lab.test") == ["cache.lab.test"]


async def test_finding_is_renamed_when_its_host_is_fixed(estate: Estate) -> None:
    estate.names = {name: ["127.3.0.1"] for name in ("a.lab.test", "b.lab.test")}
    estate.servers = {"127.3.0.1": {ENV}}
    await estate.scan("lab.test")
    [before] = await estate.findings()
    estate.fixed = {before["host"]}

    for _ in range(2):
        await estate.scan("lab.test")

    [after], [other] = await estate.findings(), estate.names.keys() - {before["host"]}
    assert (after["status"], after["host"], after["url"]) == ("open", other, f"http://{other}/.env")


@pytest.mark.parametrize("check", [REDIS, ENV])
@pytest.mark.parametrize(("before", "target"), [("127.3.0.1", RANGE), ("127.3.9.1", "127.3.0.2")])
async def test_scan_of_an_address_recognizes_a_server_that_has_moved_there(
    estate: Estate, check: str, before: str, target: str
) -> None:
    estate.names, estate.servers = {"db.lab.test": [before]}, {before: {check}}
    await estate.scan("lab.test")
    estate.names, estate.servers = {"db.lab.test": ["127.3.0.2"]}, {"127.3.0.2": {check}}
    estate.etag = "deployed anew"

    await estate.scan(target)

    [finding] = await estate.findings()
    assert "127.3.0.2" in finding["addresses"]
    assert estate.events["vulnerability.detected"] == 1


@pytest.mark.parametrize("check", [REDIS, ENV])
@pytest.mark.parametrize("order", [(RANGE, "lab.test"), ("lab.test", RANGE)])
async def test_findings_follow_names_that_take_each_others_addresses(
    estate: Estate, check: str, order: tuple[str, ...]
) -> None:
    names = ("x.lab.test", "y.lab.test")
    owners = []
    for addresses in (("127.3.0.1", "127.3.0.2"), ("127.3.0.2", "127.3.0.3")):
        estate.names = {name: [address] for name, address in zip(names, addresses, strict=True)}
        estate.servers = {address: {check} for address in addresses}
        for target in order:
            await estate.scan(target)
        owners.append([[each["id"] for each in await estate.findings(host=name)] for name in names])

    assert owners[0] == owners[1]
    assert len(await estate.findings()) == estate.events["vulnerability.detected"] == 2


@pytest.mark.parametrize("check", [REDIS, ENV])
async def test_new_alias_continues_the_finding_of_a_name_that_has_moved(estate: Estate, check: str) -> None:
    estate.names, estate.servers = {"db.lab.test": ["127.3.0.1"]}, {"127.3.0.1": {check}}
    await estate.scan("lab.test")
    await estate.scan(RANGE)
    estate.names = {"db.lab.test": ["127.3.9.2"], "db.other.test": "db.lab.test"}
    estate.servers = {"127.3.9.2": {check}}

    await estate.scan("other.test")
    await estate.scan("lab.test")

    assert len(await estate.findings()) == estate.events["vulnerability.detected"] == 1


async def test_aliases_of_an_outside_name_list_their_service_once(estate: Estate) -> None:
    estate.names = {
        "a.lab.test": "db.cloud.test",
        "b.lab.test": "db.cloud.test",
        "db.cloud.test": ["127.3.0.1"],
    }
    estate.servers = {"127.3.0.1": set()}

    await estate.scan("lab.test")

    [redis] = (await estate.caller.http.get("/v1/services", params={"port": 6379})).json()["items"]
    assert {redis["host"], *redis["other_hosts"]} == {"a.lab.test", "b.lab.test"}


async def test_same_weakness_on_a_server_that_no_name_moved_to_is_new(estate: Estate) -> None:
    estate.names, estate.servers = {"db.lab.test": ["127.3.9.1"]}, {"127.3.9.1": {REDIS, ENV}}
    await estate.scan("lab.test")
    estate.names, estate.servers = {"db.lab.test": ["127.3.9.2"]}, {"127.3.0.2": {REDIS, ENV}}

    await estate.scan(RANGE)

    assert estate.events["vulnerability.detected"] == 4
    [host] = (await estate.caller.http.get("/v1/hosts", params={"host": "db.lab.test"})).json()["items"]
    assert host["addresses"] == ["127.3.9.1"]


async def test_lists_and_totals_have_a_service_once_and_a_site_per_name(estate: Estate) -> None:
    estate.names = {f"db{number}.lab.test": ["127.3.0.1"] for number in range(3)}
    estate.servers = {"127.3.0.1": set()}
    await estate.scan("lab.test")
    await estate.scan("127.3.0.1")
    hosts = {*estate.names, "127.3.0.1"}

    async def list_services(**query: str) -> Any:
        return (await estate.caller.http.get("/v1/services", params=query)).json()["items"]

    [redis] = await list_services(port="6379")
    assert {redis["host"], *redis["other_hosts"]} == hosts
    assert not redis["has_more_hosts"]
    assert {each["host"] for each in await list_services(port="80")} == hosts
    assert {each["host"] for each in await list_services(port="6379", per_host="true")} == hosts
    for host in estate.names:
        assert [each["host"] for each in await list_services(port="6379", host=host)] == [host]
    async with estate.api.pool.acquire() as conn, conn.transaction():
        await summaries.rebuild_all(conn)
        await summaries.refresh_stale(conn, 10)
        totals = await summaries.get_workspace_summary(conn, estate.caller.workspace_id)
        of_address = await conn.fetchrow("SELECT ports, services FROM target_summaries WHERE assets = 1")
    assert (totals.ports, totals.services) == (2, len(await list_services())) == (2, 5)
    assert tuple(of_address or ()) == (2, 2)


async def test_report_has_a_shared_service_once(estate: Estate) -> None:
    estate.names = {f"db{number}.lab.test": ["127.3.0.1"] for number in range(3)}
    estate.servers = {"127.3.0.1": set()}
    estate.protocols = {("127.3.0.1", 80): "redis"}
    await estate.scan("lab.test")
    await estate.scan(RANGE)
    hosts = {*estate.names, "127.3.0.1"}

    report = (await estate.caller.http.get("/v1/report", params={"format": "json"})).json()
    page = (await estate.caller.http.get("/v1/report", params={"format": "html"})).text

    assert [{each["host"], *each["other_hosts"]} for each in report["services"]] == [hosts, hosts]
    assert {each["value"] for each in report["hosts"]} == {*hosts, "lab.test"}
    assert "2 services" in page
    assert page.count("Other hosts include") == 2


async def test_lists_say_that_they_omit_hosts_and_reports_have_all(estate: Estate) -> None:
    estate.names = {f"db{number}.lab.test": ["127.3.0.1"] for number in range(105)}
    estate.servers = {"127.3.0.1": {REDIS}}
    estate.protocols = {("127.3.0.1", 80): "redis"}
    run_id = await estate.scan("lab.test")
    get = estate.caller.http.get

    [service] = (await get("/v1/services", params={"port": 6379})).json()["items"]
    [finding] = await estate.findings()
    assert (len(service["other_hosts"]), service["has_more_hosts"]) == (100, True)
    assert (len(finding["hosts"]), finding["host_count"], finding["address_count"]) == (100, 105, 1)

    for query in ({}, {"run": str(run_id)}):
        report = (await get("/v1/report", params={"format": "json", **query})).json()
        page = (await get("/v1/report", params={"format": "html", **query})).text
        assert [{each["host"], *each["other_hosts"]} for each in report["services"]] == [{*estate.names}] * 2
        assert not any(each["has_more_hosts"] for each in report["services"])
        assert [each["hosts"] for each in report["findings"]] == [sorted(estate.names)]
        assert all(text in page for text in ("on 1 site or server", "and 4 more", "and 5 more"))


async def test_lists_count_the_addresses_that_they_omit_and_reports_have_all(estate: Estate) -> None:
    addresses = [f"127.3.0.{number}" for number in range(1, 107)]
    estate.names = {f"www{number}.lab.test": [addresses[0], addresses[number]] for number in range(1, 106)}
    estate.servers = {address: {ENV} for address in addresses}
    await estate.scan("lab.test")

    [finding] = await estate.findings()
    report = (await estate.caller.http.get("/v1/report", params={"format": "json"})).json()
    page = (await estate.caller.http.get("/v1/report", params={"format": "html"})).text

    assert (finding["addresses"], finding["address_count"]) == (addresses[:100], 106)
    assert [each["addresses"] for each in report["findings"]] == [addresses]
    assert "and 6 more" in page


@pytest.mark.parametrize(
    ("before", "after", "total"), [("1", "2", 1), ("2", "1", 2)], ids=["joins", "leaves"]
)
async def test_total_follows_a_name_that_moves_to_or_from_the_server_of_another_target(
    estate: Estate, before: str, after: str, total: int
) -> None:
    estate.servers = {"127.3.0.1": set(), "127.3.0.2": set()}
    estate.protocols = {(address, 80): "redis" for address in estate.servers}
    for target, number in (("a.test", before), ("b.test", "2"), ("a.test", after)):
        estate.names = {target: [f"127.3.0.{number}"]}
        await estate.scan(target)
        async with estate.api.pool.acquire() as conn, conn.transaction():
            changed = await conn.fetch("SELECT workspace_id, id FROM targets WHERE value = $1", target)
            await request_recount(conn, [(row[0], row[1]) for row in changed])
            await summaries.refresh_stale(conn, 10)
            totals = await summaries.get_workspace_summary(conn, estate.caller.workspace_id)

    assert totals.services == total * len(PORTS)


async def test_scan_of_a_named_address_resolves_only_its_own_names(estate: Estate) -> None:
    estate.names = {"a.lab.test": ["127.3.0.1"], "b.lab.test": ["127.3.0.2"]}
    estate.servers = {"127.3.0.1": {REDIS}, "127.3.0.2": {REDIS}}
    await estate.scan("lab.test")

    for address, expected in (("127.3.0.1", ["a.lab.test"]), ("127.3.0.9", ["a.lab.test", "b.lab.test"])):
        run_id = await estate.scan(address)
        async with estate.api.pool.acquire() as conn:
            target_id = await conn.fetchval("SELECT id FROM targets WHERE value = $1", address)
            known = await list_known_names(conn, estate.caller.workspace_id, run_id, [target_id])
        assert known == {target_id: expected}


async def test_name_reclaims_its_finding_from_a_range_that_could_not_resolve_it(estate: Estate) -> None:
    estate.names, estate.servers = {"db.lab.test": ["127.3.0.1"]}, {"127.3.0.1": {REDIS}}
    await estate.scan("lab.test")
    [before] = await estate.findings()
    await estate.post(f"findings/{before['id']}/triage", status="confirmed", reason="Seen")
    estate.names, estate.servers = {}, {"127.3.0.2": {REDIS}}

    await estate.scan(RANGE)
    estate.names = {"db.lab.test": ["127.3.0.2"]}
    await estate.scan("lab.test")

    [after] = await estate.findings(status="confirmed")
    assert (after["id"], await estate.findings(status="open")) == (before["id"], [])
    assert (after["hosts"], after["addresses"]) == (["127.3.0.2", "db.lab.test"], ["127.3.0.2"])
    total = (await estate.caller.http.get("/v1/progress", params={"target": RANGE})).json()["total"]
    assert (total["new"], total["dismissed"], total["no_longer_seen"]) == (2, 1, 0)


@settings(max_examples=10, deadline=None, suppress_health_check=list(HealthCheck))
@example(["triage", "move", RANGE, "move out", "address", "move", RANGE])
@given(
    st.lists(
        st.sampled_from(("lab.test", RANGE, "address", "move", "move out", "triage")), min_size=3, max_size=7
    )
)
async def test_weakness_has_one_finding_and_alert_in_any_order(api: ApiHarness, steps: list[str]) -> None:
    async with api.caller(f"w{uuid4().hex}") as caller:
        estate, statuses, address = Estate(api, caller), {ENV: "open", REDIS: "open"}, "127.3.0.1"
        tracker = {"config": {"repository": "acme/shop"}, "secrets": {"token": "x"}}
        await estate.post("integrations", kind="github", name="tracker", **tracker)
        for number, step in enumerate([*steps, "lab.test"]):
            if step.startswith("move"):
                await estate.scan("lab.test")  # Only a name shows that two addresses have the same server.
                address = f"127.3.{int(step == 'move out')}.{number % 6 + 2}"
            estate.servers = {address: {REDIS, ENV}}
            estate.names = {
                "db.lab.test": [address],
                "www.lab.test": [address],
                "shop.lab.test": "www.lab.test",
            }
            if step == "triage":
                for each in await estate.findings():
                    status = "confirmed" if each["check_id"] == REDIS else "false_positive"
                    await estate.post(f"findings/{each['id']}/triage", status=status, reason="Reviewed")
                    statuses[each["check_id"]] = status
            elif not step.startswith("move"):
                await estate.scan(address if step == "address" else step)

        found = sorted(
            (each["check_id"], each["status"], address in each["addresses"])
            for each in await estate.findings()
        )
        assert found == [(check, status, True) for check, status in statuses.items()]
        assert (estate.events["vulnerability.detected"], estate.events["vulnerability.reopened"]) == (2, 0)
        assert estate.events["vulnerability.resolved"] == 0
        statement = "SELECT subject FROM deliveries WHERE workspace_id = $1 AND type LIKE '%.detected'"
        tickets = [row[0] for row in await api.pool.fetch(statement, caller.workspace_id)]
        assert sorted(tickets) == sorted(f"vulnerability/{each['id']}" for each in await estate.findings())


async def test_names_of_one_address_do_not_multiply_its_ports(estate: Estate) -> None:
    addresses = ["127.3.0.1", "127.3.0.2"]
    estate.names = {"a.lab.test": addresses[:1], "b.lab.test": addresses[:1], "c.lab.test": addresses}
    estate.servers = {address: set() for address in addresses}

    run_id = await estate.scan("lab.test")

    for path in (f"/v1/runs/{run_id}/totals", "/v1/report"):
        assert (await estate.caller.http.get(path)).json()["ports"] == {"open": 4, "addresses": 2}
