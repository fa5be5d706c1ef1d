"""Findings on several ports and names, and dismissals when names move."""

import pytest

from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.estate import ENV, REDIS, Estate
from tests.support.time_travel import pass_days

pytestmark = [pytest.mark.integration, pytest.mark.slow]

DEMO, PAY = "127.3.0.1", "127.3.0.2"


@pytest.fixture
def estate(api: ApiHarness, caller: Caller) -> Estate:
    return Estate(api, caller)


async def describe(estate: Estate, check: str) -> list[tuple[str, list[str], list[str]]]:
    return sorted(
        (each["status"], each["addresses"], [host.partition(".")[0] for host in each["hosts"]])
        for each in await estate.findings(check)
    )


@pytest.mark.parametrize("is_known", [True, False])
@pytest.mark.parametrize("accepted", [DEMO, PAY])
async def test_name_that_moves_joins_the_finding_of_its_new_server(
    estate: Estate, accepted: str, is_known: bool
) -> None:
    estate.servers = {DEMO: {ENV, REDIS}, PAY: {ENV, REDIS}}
    estate.names = {
        "alias.lab.test": [DEMO],
        "demo.lab.test": [DEMO],
        **({"pay.lab.test": [PAY]} if is_known else {}),
    }
    await estate.scan("lab.test")
    await estate.post("findings/triage", filter={"search": accepted}, status="accepted", reason="Demo data")
    estate.names["alias.lab.test"] = [PAY]

    await estate.scan("lab.test")

    old = ("accepted" if accepted == DEMO else "open", [DEMO], ["demo"])
    new = ("accepted" if accepted == PAY and is_known else "open", [PAY], ["alias", "pay"][: 1 + is_known])
    if accepted == DEMO or is_known:
        assert await describe(estate, ENV) == await describe(estate, REDIS) == sorted([old, new])
    else:  # Nothing is dismissed, and the name's finding continues.
        assert await describe(estate, ENV) == [("open", [DEMO, PAY], ["alias", "demo"])]


@pytest.mark.parametrize("is_same_site", [True, False])
async def test_dismissal_follows_a_name_only_to_the_same_site(estate: Estate, is_same_site: bool) -> None:
    estate.servers, estate.names = {DEMO: {ENV, REDIS}, PAY: {ENV, REDIS}}, {"demo.lab.test": [DEMO]}
    estate.has_distinct_sites = not is_same_site
    await estate.scan("lab.test")
    await estate.post("findings/triage", filter={}, status="accepted", reason="Demo data")
    estate.names = {"demo.lab.test": [PAY]}

    await estate.scan("lab.test")

    assert await describe(estate, REDIS) == [("open", [PAY], ["demo"])]
    assert await describe(estate, ENV) == [("accepted" if is_same_site else "open", [PAY], ["demo"])]
    assert estate.events["vulnerability.reopened"] == 2 - is_same_site


async def test_site_on_two_ports_has_one_finding_until_both_are_clear(estate: Estate) -> None:
    estate.servers, estate.names, estate.web_ports = {DEMO: {ENV}}, {"www.lab.test": [DEMO]}, (80, 8080)
    await estate.scan("lab.test")
    [finding] = await estate.findings()
    assert (finding["ports"], await estate.findings(port="8080")) == ([80, 8080], [finding])

    estate.closed = {(DEMO, finding["port"])}
    assert (await estate.retest(finding["id"]))["result"] == "present"
    [other] = await estate.findings()
    assert (other["status"], [other["port"]]) == ("open", other["ports"]) != ("open", [finding["port"]])

    estate.servers[DEMO] = set()
    assert (await estate.retest(finding["id"]))["result"] == "fixed"


async def test_port_closes_for_every_host_of_its_address(estate: Estate) -> None:
    estate.servers, estate.names = {DEMO: {ENV, REDIS}}, {"db.lab.test": [DEMO], "db.other.test": [DEMO]}
    for target in ("lab.test", "other.test", DEMO):
        await estate.scan(target)
    estate.closed = {(DEMO, 80)}

    await estate.scan(DEMO)
    await pass_days(estate.api.pool, 1)
    await estate.scan(DEMO)

    statuses = {each["check_id"]: (each["status"], each["host_count"]) for each in await estate.findings()}
    assert statuses == {ENV: ("closed", 3), REDIS: ("open", 3)}


async def test_retest_verifies_no_fix_on_the_ports_that_it_compares_with(estate: Estate) -> None:
    estate.servers, estate.names = {DEMO: {ENV, REDIS}}, {"db.lab.test": [DEMO]}
    await estate.scan("lab.test")
    [redis] = await estate.findings(REDIS)
    estate.closed = {(DEMO, 80)}

    await estate.retest(redis["id"])

    assert [each["status"] for each in await estate.findings()] == ["open", "open"]


async def test_finding_ends_if_the_only_host_that_still_had_it_is_deleted(estate: Estate) -> None:
    estate.servers, estate.names = {DEMO: {ENV}}, {"a.lab.test": [DEMO], "b.lab.test": [DEMO]}
    await estate.scan("lab.test")
    estate.fixed = {"a.lab.test"}
    await estate.retest((await estate.findings())[0]["id"])
    del estate.names["b.lab.test"]
    [finding] = await estate.findings()
    assert (await estate.caller.http.delete(f"/v1/hosts/{finding['host_id']}")).is_success

    await estate.scan("lab.test")

    assert [each["status"] for each in await estate.findings()] == ["resolved"]
