# ruff: noqa: S608  # SQL interpolates only constants.
"""The numbers and search results on the inventory's pages equal plain SQL, whatever has happened before."""

import csv
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID, uuid4

import httpx2
import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from lanes.tasks import backlogs
from runlane.inventory.statistics.summaries import rebuild_all
from runlane.scanning.tools.outcomes import JobReason
from tests.support.api_harness import ApiHarness
from tests.support.bus.projections import refresh_hosts
from tests.support.console.client import ConsoleClient, select, signed_in, text_of
from tests.support.registry.estate import ENV, REDIS, Estate

pytestmark = pytest.mark.integration

LIMITED: Final = "team@acme.test"
NAMES: Final = ("db.lab.test", "shop.team.lab.test", "www.team.lab.test")
ADDRESSES: Final = ("127.3.0.1", "127.3.0.2", "127.3.0.3")
TARGETS: Final = ("lab.test", "127.3.0.0/30", "lab.test")
SEARCHES: Final = ("crown", "nginx/1.1", "DB.lab", "redis", "3.0.1", "team")
SEARCH_ROWS: Final = 5

# What a reader may see: workspace $1, and only project $2 if that is set. It uses no code of the product.
_VISIBLE: Final = """
WITH host AS (
  SELECT a.* FROM assets a JOIN targets t ON t.id = a.target_id
  WHERE a.workspace_id = $1 AND t.deleted_at IS NULL
    AND ($2::uuid IS NULL OR a.id IN (SELECT asset_id FROM project_assets WHERE project_id = $2))
), service AS (
  SELECT s.*, h.gone_at, s.web_seen_at IS NULL AND s.tls IS NULL AS is_shared,
    concat_ws(' ', h.value || ':' || port, address, url, title, banner, server, service, product) AS words
  FROM asset_services s JOIN host h ON h.id = s.asset_id WHERE closed_at IS NULL
), place AS (
  SELECT l.*, h.value FROM finding_locations l JOIN host h ON h.id = l.asset_id
  JOIN vulnerabilities v ON v.id = l.finding_id
  WHERE l.status = 'open' OR v.status NOT IN ('open', 'confirmed')
), finding AS (
  SELECT *, status IN ('open', 'confirmed') AS is_open FROM vulnerabilities
  WHERE CASE WHEN $2 IS NULL THEN asset_id IN (SELECT id FROM host)
             ELSE id IN (SELECT finding_id FROM place) END
), attempt AS (
  SELECT DISTINCT ON (s.id, tool_id) s.id, s.asset_id, reason,
    checked_at IS NOT NULL AND (is_shared OR tool_id = 'webcheck') AS has_checked
  FROM service s JOIN service_checks c ON c.workspace_id = $1
    AND (c.service_id = s.id OR is_shared AND (c.address, c.port) = (s.address, s.port))
  ORDER BY s.id, tool_id, tried_at DESC
), judged AS (
  SELECT h.*, CASE
    WHEN h.id IN (SELECT asset_id FROM attempt WHERE reason = 'blocked') THEN 'Blocked'
    WHEN services = 0 AND h.id IN (SELECT asset_id FROM service_checks) THEN 'Checked'
    WHEN checked = 0 THEN 'Not scanned'
    WHEN checked = services THEN 'Checked'
    ELSE 'Partly checked' END AS state
  FROM host h, LATERAL (
    SELECT count(*) AS services, count(*) FILTER (WHERE id IN (SELECT id FROM attempt WHERE has_checked))
      AS checked
    FROM service WHERE asset_id = h.id) own
  WHERE gone_at IS NULL AND (value LIKE '%.test' OR h.id IN (SELECT asset_id FROM asset_services))
)
"""
# A shared service is listed under its first matching host, and under any that has the port elsewhere too.
_LISTED_SERVICES: Final = """
SELECT * FROM service s WHERE strpos(lower(words), $3) > 0 AND NOT EXISTS (
  SELECT FROM service first
  WHERE s.is_shared AND is_shared AND (address, port) = (s.address, s.port) AND id < s.id
    AND strpos(lower(words), $3) > 0 AND NOT EXISTS (
      SELECT address FROM ports WHERE (asset_id, port) = (s.asset_id, s.port) AND closed_at IS NULL
      EXCEPT SELECT s.address
      EXCEPT SELECT address FROM asset_addresses WHERE asset_id = first.asset_id))"""
_MATCHES: Final = {
    "Hosts": """SELECT id::text FROM host WHERE gone_at IS NULL
      AND (strpos(concat_ws(' ', value, addresses, tags), $3) > 0
           OR id IN (SELECT asset_id FROM service WHERE strpos(lower(words), $3) > 0))""",
    "Services": f"SELECT id::text FROM ({_LISTED_SERVICES}) listed",
    "Open findings": """SELECT id::text FROM finding f WHERE is_open
      AND (strpos(name, $3) > 0
           OR asset_id IN (SELECT id FROM host WHERE strpos(concat(value, ' ', f.url), $3) > 0)
           OR id IN (SELECT finding_id FROM place WHERE strpos(concat_ws(' ', value, address), $3) > 0))""",
}
_SEVERITIES: Final = "SELECT effective_severity, count(*) FROM finding WHERE is_open GROUP BY 1"
_OVERDUE: Final = "SELECT id FROM finding WHERE is_open AND least(project_due_on, due_on) < current_date"
_STANDINGS: Final = """
SELECT CASE WHEN id IN (SELECT finding_id FROM place JOIN project_assets USING (asset_id))
            THEN 'Team' ELSE 'No project' END, count(*)
FROM finding WHERE is_open GROUP BY 1"""


def read_table(page: httpx2.Response, title: str) -> list[dict[str, str]]:
    """Return the cells of a titled table by their labels, and each row's `key`."""
    return [
        {"key": str(row.attributes["data-key"])}
        | {
            str(cell.attributes.get("data-label")): cell.text(separator="|", strip=True).strip("|")
            for cell in row.css("td")
        }
        for card in select(page, "section.card")
        if [each.text() for each in card.css("h2")] == [title]
        for row in card.css("tbody tr")
    ]


def read_choices(page: httpx2.Response, name: str) -> dict[str, int]:
    return {
        str(label.css("input")[0].attributes["value"]): int(count[1])
        for label in select(page, f"#filter-{name} label")
        if (count := re.search(r"\((\d+)\)$", label.text()))
    }


@dataclass(frozen=True, slots=True)
class Reader:
    """A signed-in member, whose pages are compared with SQL."""

    estate: Estate
    console: ConsoleClient
    project_id: UUID | None = None

    async def fetch(self, sql: str, *args: object) -> dict[Any, Any]:
        """Return the last column of each row by its first."""
        rows = await self.estate.api.pool.fetch(
            _VISIBLE + sql, self.estate.caller.workspace_id, self.project_id, *args
        )
        return {row[0]: row[-1] for row in rows}

    async def compare_overview(self) -> None:
        page = await self.console.open("/")
        states = await self.fetch("SELECT state, count(*) FROM judged GROUP BY 1")
        rows = [row for row in read_table(page, "What was checked") if "target" not in row["Hosts"]]
        assert {re.findall("[A-Z][a-z ]+", row["State"])[0]: int(row["Hosts"]) for row in rows} == states
        if not (severities := await self.fetch(_SEVERITIES)):
            assert not read_table(page, "Fix first")
            return
        tiles = text_of(page, ".stats").lower() + " "
        for name in ("critical", "high", "medium", "low"):
            assert f"{name} {severities.get(name, 0)} " in tiles
        assert f"overdue {len(await self.fetch(_OVERDUE))} " in tiles
        assert f"hosts checked {states.get('Checked', 0)} of {sum(states.values())} " in tiles
        fixes = await self.fetch(
            "SELECT a.id FROM finding_activity a, finding f WHERE f.id = finding_id AND a.status = 'resolved'"
        )
        if await self.fetch("SELECT id FROM finding WHERE first_seen < now() - interval '9 days'"):
            assert f" {sum(severities.values())} now, {len(fixes)} fixed" in text_of(page)
        standings = await self.fetch(_STANDINGS)
        if (rows := read_table(page, "Projects")) or "Team" in standings:
            assert {
                row["Project"]: int(row["Open"]) for row in rows if row["Open"] not in ("0", "None known")
            } == standings

    async def compare_findings(self) -> None:
        page = await self.console.open("/findings")
        assert read_choices(page, "severity") == await self.fetch(_SEVERITIES)
        assert read_choices(page, "status") == await self.fetch(
            "SELECT status, count(*) FROM finding GROUP BY 1"
        )
        report = await self.console.submit("/report", {"format": "csv"})
        exported = sorted(row["id"] for row in csv.DictReader(report.text.splitlines()))
        assert exported == sorted(
            await self.fetch("SELECT id::text FROM finding WHERE status NOT IN ('resolved', 'closed')")
        )

    async def compare_filters(self) -> None:
        hosts = await self.console.open("/inventory")
        services = await self.console.open("/inventory/services")
        for name in ("port", "product"):
            assert read_choices(hosts, name) == await self.fetch(
                f"""SELECT {name}::text, count(DISTINCT asset_id) FROM service
                    WHERE gone_at IS NULL AND {name} IS NOT NULL GROUP BY 1"""
            )
            assert read_choices(services, name) == await self.fetch(
                f"""SELECT {name}::text, count(*) FROM ({_LISTED_SERVICES}) listed
                    WHERE {name} IS NOT NULL GROUP BY 1""",
                "",
            )

    async def compare_searches(self, texts: Sequence[str]) -> None:
        for text in texts:
            page = await self.console.http.get("/search", params={"q": text})
            assert page.status_code == 200
            for title, sql in _MATCHES.items():
                expected = await self.fetch(sql, text.lower())
                shown = {row["key"] for row in read_table(page, title)}
                assert shown <= expected.keys(), (text, title)
                assert len(shown) == min(len(expected), SEARCH_ROWS), (text, title)

    async def compare_targets(self) -> None:
        blocked = """SELECT t.id, count(h.id) FROM targets t
          LEFT JOIN judged h ON state = 'Blocked' AND (h.value LIKE '%.test') = (t.kind = 'domain')
          WHERE t.workspace_id = $1 AND t.deleted_at IS NULL GROUP BY 1"""
        listed = await self.console.open("/targets")
        for target_id, count in (await self.fetch(blocked)).items():
            page = text_of(await self.console.open(f"/targets/{target_id}"))
            assert re.findall(r"kept out of (\d+)", page) == ([str(count)] if count else [])
            assert ("Blocked" in text_of(listed, f"[data-key='{target_id}']")) == bool(count)


@dataclass(frozen=True, slots=True)
class Workspace:
    """An estate whose first two names share a server, although only one of them is the team's."""

    estate: Estate
    administrator: Reader
    member: Reader

    async def compare(self, searches: Sequence[str]) -> None:
        await self.administrator.compare_targets()
        for reader in (self.administrator, self.member):
            await reader.compare_overview()
            await reader.compare_findings()
            await reader.compare_filters()
            await reader.compare_searches(searches)

    async def pick(self, table: str, choice: int) -> list[UUID]:
        """Return one of a table's IDs, unless it is empty."""
        ids = list(await self.administrator.fetch(f"SELECT id FROM {table} ORDER BY id DESC"))
        return ids and [ids[choice % len(ids)]]

    async def scan(self, choice: int) -> None:
        await self.estate.scan(TARGETS[choice])
        await self.estate.api.pool.execute("UPDATE projects SET due_at = now()")
        while await backlogs.evaluate_projects(self.estate.api.pool):
            pass

    async def block(self, choice: int) -> None:
        self.estate.reasons = dict.fromkeys((NAMES[choice], ADDRESSES[choice]), JobReason.BLOCKED)
        await self.scan(choice)

    async def fix(self, choice: int) -> None:
        self.estate.reasons = {}
        self.estate.fixed ^= {NAMES[choice]}
        self.estate.versions = dict.fromkeys(ADDRESSES, f"nginx/1.{choice}")
        await self.scan(0)

    async def move(self, choice: int) -> None:
        [address] = self.estate.resolve(NAMES[choice])
        self.estate.names[NAMES[choice]] = [ADDRESSES[ADDRESSES.index(address) - 1]]
        await self.scan(0)

    async def triage(self, choice: int) -> None:
        change = ({"status": "false_positive"}, {"severity_override": "low"}, {"due_on": "2020-01-01"})[
            choice
        ]
        for key in await self.pick("finding WHERE is_open", choice):
            await self.estate.post(f"findings/{key}/triage", reason="Reviewed", **change)

    async def tag(self, choice: int) -> None:
        for key in await self.pick("host", choice):
            await self.estate.post(f"hosts/{key}/annotations", tags=["crown-jewel"])

    async def delete_host(self, choice: int) -> None:
        for key in await self.pick("host WHERE value LIKE '%.lab.test'", choice):
            (await self.estate.caller.http.delete(f"/v1/hosts/{key}")).raise_for_status()

    async def delete_target(self, choice: int) -> None:
        for key in await self.pick("targets WHERE workspace_id = $1 AND deleted_at IS NULL", choice):
            (await self.estate.caller.http.delete(f"/v1/targets/{key}")).raise_for_status()

    async def expire_checks(self, choice: int) -> None:
        tool = ("netcheck", "webcheck", "portprobe")[choice]
        await self.estate.api.pool.execute("DELETE FROM service_checks WHERE tool_id = $1", tool)


@asynccontextmanager
async def open_workspace(api: ApiHarness) -> AsyncIterator[Workspace]:
    async with (
        api.caller(f"w{uuid4().hex}") as caller,
        signed_in(api, caller.workspace_id) as administrator,
        signed_in(api, caller.workspace_id, "analysts", LIMITED) as member,
    ):
        estate = Estate(api, caller, servers={address: {REDIS, ENV} for address in ADDRESSES})
        estate.names = {name: [ADDRESSES[number // 2]] for number, name in enumerate(NAMES)}
        project = await estate.post(
            "projects", name="Team", rules=[{"kind": "domain", "value": "team.lab.test"}]
        )
        limit = "UPDATE members SET project_ids = $3 WHERE workspace_id = $1 AND subject = $2"
        await api.pool.execute(limit, caller.workspace_id, LIMITED, [project["id"]])
        yield Workspace(estate, Reader(estate, administrator), Reader(estate, member, UUID(project["id"])))


ACTIONS: Final = (
    "scan",
    "block",
    "fix",
    "move",
    "triage",
    "tag",
    "delete_host",
    "delete_target",
    "expire_checks",
)


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@settings(
    max_examples=4,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    phases=[Phase.explicit, Phase.generate],
)
@example([("block", 1), ("tag", 0), ("triage", 2), ("fix", 1), ("delete_host", 2)], 0)
@example([("scan", 1), ("move", 2), ("expire_checks", 0), ("delete_target", 1)], 100)
@given(
    st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 2)), min_size=2, max_size=5),
    st.sampled_from([0, 100]),
)
async def test_pages_equal_plain_sql_after_any_changes_and_after_a_rebuild(
    api: ApiHarness, monkeypatch: pytest.MonkeyPatch, steps: list[tuple[str, int]], few_hosts: int
) -> None:
    monkeypatch.setattr("runlane.inventory.lists.summary_search.FEW_HOSTS", few_hosts)
    monkeypatch.setattr("runlane.inventory.lists.host_summaries.CHUNK_SIZE", 3)
    async with open_workspace(api) as workspace:
        await workspace.scan(0)
        await api.pool.execute("UPDATE vulnerabilities SET first_seen = first_seen - interval '10 days'")
        for action, choice in steps:
            await refresh_hosts(api.pool)
            await getattr(workspace, action)(choice)
            await workspace.compare(SEARCHES[choice::3])  # Only the changed hosts are out of date.

        await api.pool.execute("UPDATE host_summaries SET check_state = 'checked', service_text = ''")
        async with api.pool.acquire() as conn:
            await rebuild_all(conn)
        await refresh_hosts(api.pool)
        await workspace.compare(SEARCHES)
