"""Real runs against hosts that stop answering, and findings that an obstacle has ended."""

import subprocess
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.inventory.findings import silence
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.findings.triage import update_findings
from runlane.inventory.merging.origins import Listing, record_listing
from runlane.registry.inspection.outcome import get_run_outcome
from tests.support.registry.real_estate import ZONE, Host, RealEstate, build_definition, open_estate
from tests.support.registry.run_harness import RunHarness
from tests.support.servers.daemons import require_program
from tests.support.servers.nginx import run_nginx
from tests.support.time_travel import pass_days

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def web(env_response: str) -> Host:
    def start(folder: Path, address: str) -> AbstractContextManager[object]:
        rules = f"location = / {{ return 200 Shop; }} location = /.env {{ return {env_response}; }}"
        return run_nginx(folder, f"server {{ listen {address}:80; {rules} }}")

    return Host([start])


WEAK = web("200 'DB_PASSWORD=hunter2'")
NO_ROUTE = {
    "a": replace(WEAK, firewall="-j DROP"),
    "b": replace(WEAK, firewall="-j REJECT --reject-with icmp-net-unreachable"),
}
NO_NAMES = {label: replace(host, records=[]) for label, host in NO_ROUTE.items()}
ELSEWHERE = replace(web("404"), subnet=7)
PUBLIC = "1.2.3.4"
"""It exists only in the test's network namespace."""
TOOLS = ("dnsprobe", "portprobe", "webprobe", "webcheck")
STATUSES = "SELECT array_agg(status) FROM vulnerabilities"
ALERTS = "SELECT count(*) FROM outbox WHERE type = 'scan.unanswered'"


@pytest_asyncio.fixture
async def estate(run_harness: RunHarness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RealEstate]:
    async with open_estate(run_harness, monkeypatch) as estate:
        await estate.change({"a": WEAK, "b": WEAK})
        await scan(estate, 0)
        yield estate


async def scan(
    estate: RealEstate, days: int = 7, tools: tuple[str, ...] = TOOLS, ports: str = "80", **options: Any
) -> str:
    """Scan after some days, and return the run's warning."""
    await pass_days(estate.harness.pool, days)
    definition = build_definition(
        *tools,
        dnsprobe={"wordlist": list(estate.hosts)},
        portprobe={"ports": ports},
        webcheck={"only": ["exposed-env"], "max_applications": 0},
    )
    run_id = await estate.scan(definition, **options)
    async with estate.harness.pool.acquire() as conn:
        return (await get_run_outcome(conn, estate.harness.workspace_id, run_id)).warning or ""


async def resolve_all(estate: RealEstate) -> None:
    async with estate.harness.pool.acquire() as conn, conn.transaction():
        ids = await conn.fetchval("SELECT array_agg(id) FROM vulnerabilities")
        workspace_id = estate.harness.workspace_id
        await update_findings(conn, workspace_id, ids, {"status": FindingStatus.RESOLVED}, AuditContext())


@pytest.mark.ci
async def test_three_weeks_without_a_route_end_nothing_until_a_person_does(estate: RealEstate) -> None:
    await estate.change(NO_ROUTE)
    for tools in (TOOLS, TOOLS, TOOLS, ("webcheck",)):
        assert f"Hosts of {ZONE} fell silent" in await scan(estate, tools=tools)

    assert await estate.harness.value(STATUSES) == ["open", "open"]
    assert await estate.harness.value("SELECT max(rechecked_at) FROM finding_locations") is None
    assert await estate.harness.value(ALERTS) == 1
    await resolve_all(estate)
    assert await estate.harness.value(STATUSES) == ["closed", "closed"]


@pytest.mark.parametrize(
    "outage",
    [NO_ROUTE, NO_NAMES, dict.fromkeys("ab", replace(WEAK, filter="always_nodata"))],
    ids=["route", "route-and-names", "addresses-in-dns"],
)
async def test_partial_outage_ends_nothing_and_alerts_once(
    estate: RealEstate, outage: dict[str, Host]
) -> None:
    await estate.change(outage | {"www": ELSEWHERE})
    for _ in range(4):
        assert f"Hosts of {ZONE} fell silent together (127.9.0.1, 127.9.0.2)" in await scan(estate)

    assert await estate.harness.value(STATUSES) == ["open", "open"]
    assert await estate.harness.value(ALERTS) == 1
    await resolve_all(estate)
    assert await estate.harness.value(STATUSES) == ["closed", "closed"]
    assert await scan(estate) == ""
    assert not await estate.harness.value("SELECT bool_or(is_current) FROM silent_targets")


@pytest.mark.parametrize(
    ("moved", "port", "statuses", "alerts"),
    [("ab", 80, ["open", "open"], 1), ("ab", 81, ["open", "open"], 1), ("a", 80, ["closed", "open"], 0)],
    ids=["other-site", "other-port", "one-host"],
)
async def test_private_names_that_get_a_public_answer_together_end_nothing(
    estate: RealEstate, moved: str, port: int, statuses: list[str], alerts: int
) -> None:
    def park(folder: Path, _: str) -> AbstractContextManager[object]:
        subprocess.run([require_program("ip"), "address", "add", PUBLIC, "dev", "lo"], check=True)
        return run_nginx(folder, f"server {{ listen {PUBLIC}:{port}; location = / {{ return 204; }} }}")

    wildcard = Host(records=[f"A {PUBLIC}"])
    await estate.change(dict.fromkeys(moved, wildcard) | {"www": replace(wildcard, servers=[park])})
    for _ in range(4):
        await scan(estate, ports="80-81")

    assert sorted(await estate.harness.pool.fetchval(STATUSES)) == statuses
    assert await estate.harness.value(ALERTS) == alerts


@pytest.mark.parametrize("retired", [NO_ROUTE, NO_NAMES], ids=["switched-off", "names-deleted"])
async def test_hosts_that_a_source_has_removed_still_end(
    estate: RealEstate, retired: dict[str, Host]
) -> None:
    for labels in ("ab", ""):
        listing = Listing(UUID(int=1), "dns", {f"{label}.{ZONE}": {} for label in labels}, True)
        async with estate.harness.pool.acquire() as conn, conn.transaction():
            await record_listing(conn, estate.harness.workspace_id, listing)
    await estate.change(retired)
    for _ in range(3):
        await scan(estate)

    assert await estate.harness.value(STATUSES) == ["closed", "closed"]
    assert await estate.harness.value(ALERTS) == 0


def scatter(labels: str, host: Host) -> dict[str, Host]:
    """Give each host a subnet of its own."""
    return {label: replace(host, subnet=10 + ord(label) - ord("c")) for label in labels}


async def list_statuses(estate: RealEstate, labels: str) -> list[str]:
    statement = "SELECT status FROM vulnerabilities WHERE url LIKE 'http://' || $1 || '.%'"
    return [await estate.harness.pool.fetchval(statement, label) for label in labels]


@pytest.mark.ci
async def test_hosts_in_different_subnets_that_fall_silent_together_end_nothing(estate: RealEstate) -> None:
    await estate.change(scatter("cde", WEAK))
    await scan(estate)
    await estate.change(scatter("cde", NO_ROUTE["a"]))
    for _ in range(4):
        assert "mark their findings as resolved, or remove the hosts from the source" in await scan(estate)

    assert await list_statuses(estate, "cde") == ["open"] * 3
    assert await estate.harness.value(ALERTS) == 1


async def test_turnover_ends_nothing_and_alerts_once_a_month(
    estate: RealEstate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silence, "MAX_TURNOVER_SHARE", 0.5)  # So that a few hosts make a large estate.
    await estate.change(scatter("cdefghi", WEAK))
    await scan(estate)
    warned = []
    for labels in ("cd", "ef", "g", "hi", "", "", ""):
        await estate.change(scatter(labels, NO_ROUTE["a"]))
        warned.append("fell silent" in await scan(estate))

    assert warned == [True, False, False, False, False, True, False]
    assert await estate.harness.value(ALERTS) == 2
    assert await list_statuses(estate, "cdefghi") == [*["open"] * 4, "closed", "open", "open"]
    await resolve_all(estate)
    assert await list_statuses(estate, "cdefghi") == ["closed"] * 7


async def test_each_outage_alerts_and_a_filtered_port_does_not(estate: RealEstate) -> None:
    await estate.change(NO_ROUTE)
    assert "fell silent" not in await scan(estate, 1, ("portprobe",), "81-82")
    for hosts in (NO_ROUTE, {"a": WEAK}, NO_ROUTE):
        await estate.change(hosts)
        await scan(estate, 1, ("portprobe",))

    assert await estate.harness.value(ALERTS) == 2


@pytest.mark.parametrize(
    ("host", "tools"),
    [(Host(), ("portprobe",)), (Host(), ("webcheck",)), (Host(records=["A 10.8.0.1"]), TOOLS)],
    ids=["refuses-port-scan", "refuses-check", "moved-into-vpn"],
)
async def test_one_silent_host_still_ends(estate: RealEstate, host: Host, tools: tuple[str, ...]) -> None:
    await estate.change(NO_ROUTE | {"a": host})
    for _ in range(3):
        await scan(estate, tools=tools)

    assert await estate.harness.value(STATUSES) == ["closed", "closed"]
    assert await estate.harness.value(ALERTS) == 0


async def test_finding_reopens_in_the_first_scan_by_change_after_an_obstacle(estate: RealEstate) -> None:
    await estate.change(dict.fromkeys("ab", web("404")))
    for _ in range(2):
        await scan(estate, 0, changed=True)
    assert await estate.harness.value(STATUSES) == ["resolved", "resolved"]

    await estate.change(dict.fromkeys("ab", WEAK))
    await scan(estate, 0, changed=True)

    assert await estate.harness.value(STATUSES) == ["open", "open"]
