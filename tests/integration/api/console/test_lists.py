"""Severity counts, filters with counts, search and CSV export of the console's lists."""

import csv
import io
import re
from unittest.mock import patch

import pytest

from api.console.halves import Half
from api.console.routing import NAVIGATION
from api.health.model import CheckLevel, CheckResult
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import MEMBER, ConsoleClient, links_of, select, text_of

pytestmark = pytest.mark.integration
VIEWS = ("All", "Mine", "Overdue", "New", "By check")


async def download(console: ConsoleClient, path: str) -> list[dict[str, str]]:
    with patch("api.console.components.MIN_LONG_TABLE_ROWS", 1):
        response = await console.open(links_of(await console.open(path), ".export")[0])
    return list(csv.DictReader(io.StringIO(response.text)))


async def test_pages_name_the_findings_that_matter(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    worst = [row.css("a")[0].text() for row in select(await console.open("/"), ".row tbody")[0].css("tr")]
    assert [name.split()[0] for name in worst] == ["Environment", "Git", "Directory", "HSTS", "Server"]
    assert text_of(await console.open(f"/runs/{ids['run_id']}"), ".notice").startswith(
        "8 new findings (1 critical"
    )
    runs = text_of(await console.open("/runs"), "[data-label=Run] .note, [data-label=Findings]")
    assert "acme.test · by test 1 critical 1 high 1 medium 4 low 1 info" in runs
    assert "1 medium 1 low ? Not scanned 22 443" in text_of(await console.open("/inventory?search=files"))
    await api.pool.execute("UPDATE vulnerabilities SET status = 'false_positive' WHERE severity = 'medium'")
    assert text_of(await console.open("/inventory?search=files"), ".counts a") == "1 low"


async def read_column(console: ConsoleClient, path: str, label: str) -> list[str]:
    """Return a column's text on all pages of a list."""
    page = await console.open(path)
    cells = [" ".join(cell.text().split()) for cell in select(page, f"td[data-label='{label}']")]
    following = links_of(page, "[rel=next]")
    cells = cells or ["–"] * len(select(page, "tbody tr"))
    return cells + (await read_column(console, following[0], label) if following else [])


async def test_findings_show_and_sort_by_project_ticket_and_time_left(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await api.pool.execute(
        """UPDATE vulnerabilities SET project_due_on = NULL, due_on = (now() AT TIME ZONE 'UTC')::date
             + CASE severity WHEN 'critical' THEN 30 WHEN 'medium' THEN -30 END"""
    )
    await api.pool.execute(
        """INSERT INTO tickets (workspace_id, integration_id, subject, state, key, url)
           SELECT workspace_id, $1, 'vulnerability/' || id, 'open', '7', 'https://tracker.test/7'
           FROM vulnerabilities WHERE severity = 'medium'""",
        ids["integration_id"],
    )
    await api.pool.execute(
        """INSERT INTO project_assets (workspace_id, project_id, asset_id)
           SELECT workspace_id, $1, id FROM assets WHERE value = 'shop.acme.test'""",
        ids["project_id"],
    )
    total = len(await read_column(console, "/findings", "Finding"))

    due = await read_column(console, "/findings?sort=due&limit=3", "Time left")
    assert [text[-9:] for text in due] == ["days late", "days left", *["–"] * (total - 2)]
    tickets = await read_column(console, "/findings?sort=-ticket&limit=3", "Ticket")
    assert tickets == ["#7 ↗ Open", *["–"] * (total - 1)]
    projects = await read_column(console, "/findings?sort=project&limit=3", "Project")
    owned = len(await read_column(console, f"/findings?project={ids['project_id']}", "Finding"))
    assert 0 < owned < total
    assert [name[:4] for name in projects] == ["Shop"] * owned + ["–"] * (total - owned)


async def test_views_count_their_findings_and_keep_other_filters(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await api.pool.execute(
        """UPDATE vulnerabilities SET due_on = '2020-01-01', project_due_on = NULL, first_seen = '2019-01-01'
           WHERE severity = 'medium'"""
    )
    await console.submit(f"/findings/assign?ids={ids['finding_id']}", {"assignee": MEMBER})
    page = await console.open("/findings?severity=critical,high,medium")

    assert text_of(page, ".tabs") == "All Mine 1 Overdue 1 New 2 By check"
    for path, name, rows in zip(links_of(page, ".tabs a"), VIEWS, (3, 1, 1, 2, 3), strict=True):
        view = await console.open(path)
        assert text_of(view, ".tabs [aria-current]") == name
        assert len(select(view, "tbody tr")) == rows, name


async def test_a_page_has_one_main_action_and_never_a_destructive_one(
    console: ConsoleClient, ids: dict[str, str]
) -> None:
    host = await console.open(f"/inventory/hosts/{ids['host_id']}")

    assert text_of(host, ".heading .actions > a") == "Rescan"
    assert text_of(host, ".heading .menu a").endswith("Delete")
    assert not select(await console.open("/members"), ".actions > .danger")


async def test_excluded_hosts_say_so(console: ConsoleClient, ids: dict[str, str]) -> None:
    for form in ({"host": "shop.acme.test"}, {"host": "127.9.0.3"}, {"port": "22"}):
        await console.submit("/policies/exclusions/new", form)
    assert "Excluded" in text_of(await console.open(f"/inventory/hosts/{ids['host_id']}"), ".badges")
    rows = await download(console, "/inventory?sort=value")
    assert [row["Host"] for row in rows if row["Status"] == "excluded"] == ["ci.acme.test", "shop.acme.test"]


@pytest.mark.usefixtures("ids")
async def test_filters_count_their_matches(api: ApiHarness, console: ConsoleClient) -> None:
    await api.pool.execute("UPDATE technologies SET name = 'Apache WordPress' WHERE name ILIKE 'jetty'")
    assert "ci.acme.test:443" in text_of(await console.open("/inventory/services?search=wordpress"))
    page = await console.open("/inventory/services?technology=nginx")
    assert text_of(page, "#filter-port label") == "443 (2)"
    for label in select(page, "#filter-technology label")[1:]:
        name = label.css("input")[0].attributes["value"]
        rows = select(await console.open(f"/inventory/services?technology={name}"), "tbody tr")
        assert label.text().endswith(f"({len(rows)})")
    assert "Apache WordPress (1)" in text_of(page, "#filter-technology")
    assert text_of(await console.open("/inventory?port=8443"), "#filter-port label") == "22 (4) 443 (4) 8443"
    assert "All 2 ◐ Running 1" in text_of(await console.open("/runs?limit=1"), ".totals")


@pytest.mark.usefixtures("ids")
async def test_every_list_in_the_menu_can_be_downloaded(api: ApiHarness, console: ConsoleClient) -> None:
    api.app.state.resources.health.results = [CheckResult("postgres", CheckLevel.OK, "Reachable.")]
    for path in {path for paths in NAVIGATION.values() for path in paths} - {
        "/",
        *Half,
        "/screenshots",
        "/events",
    }:
        rows = await download(console, path)
        assert rows, path
        assert not re.search(r"[A-Z]\w+\(\w+=", str(rows)), path  # A component that was not converted.
    for path in ("/events?_csv=2", "/runs?_csv=0", "/runs?_csv=x"):
        assert (await console.http.get(path)).status_code == 400


async def test_csv_has_every_matching_page_and_no_formulas(
    console: ConsoleClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await console.submit("/targets/new", {"text": "\n".join(f"h{n:03}.test,t{n % 2}" for n in range(420))})
    for query, links in (("", 1), ("limit=2", 1), ("search=h001.test", 0)):
        assert len(links_of(await console.open(f"/targets?{query}"), ".export")) == links, query
    monkeypatch.setattr("api.console.routing.EXPORT_PAGE_SIZE", 100)
    rows = await download(console, "/targets?tag=t1&sort=value&limit=2")
    assert [row["Target"] for row in rows] == [f"h{n:03}.test" for n in range(1, 420, 2)]
    await console.submit("/projects/new", {"name": "=1+1;@x", "port": "80"})
    assert (await download(console, "/projects"))[0]["Project"] == "'=1+1;'@x"


async def test_rare_options_are_folded_until_they_have_a_value_or_an_error(console: ConsoleClient) -> None:
    refused = await console.submit("/runs/new", {"target": "good.test", "resolver": "no where"})

    assert select(await console.open("/runs/new"), "details:not([open]) #field-resolver")
    assert select(await console.open("/runs/new?priority=low"), "details[open] #field-priority")
    assert select(refused, "details[open] #field-resolver")


async def test_a_run_of_a_built_in_definition_is_named_after_its_targets(
    caller: Caller, console: ConsoleClient
) -> None:
    targets = [
        (await caller.http.post("/v1/targets", json={"value": f"{name}.test"})).json()["id"] for name in "ab"
    ]
    await caller.http.post("/v1/runs", json={"definition": "domain_discovery", "scope": {"targets": targets}})
    assert "Scan of a.test and 1 more" in text_of(await console.open("/runs"))
