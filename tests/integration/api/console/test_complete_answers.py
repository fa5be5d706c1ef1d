"""A page and its download agree, say when they are incomplete, and cut nothing off."""

import csv
from typing import Any

import pytest

from api.health.model import CheckLevel, CheckResult
from runlane.core import keepalives
from runlane.workspaces import audit_trail
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import MEMBER, ConsoleClient, links_of, select, signed_in, text_of
from tests.support.console.seed import run_lanes
from tests.support.registry.failed_orders import OUTAGE, fail_order, fail_shipment
from tests.support.registry.manual_runs import Flow
from tests.support.registry.orders import place_order

pytestmark = pytest.mark.integration


def read_csv(text: str) -> list[dict[str, Any]]:
    return list(csv.DictReader(text.removeprefix("\ufeff").splitlines(keepends=True)))


@pytest.mark.usefixtures("ids")
async def test_audit_export_has_the_rows_of_the_filtered_list(
    api: ApiHarness, console: ConsoleClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("api.console.pages.events.EXPORT_PAGE_SIZE", 2)
    await run_lanes(api)
    sizes = []
    for filters in (
        "",
        "search=Firewall",
        "type=member.*&type=integration.*",
        f"actor={MEMBER}",
        "min_severity=low",
    ):
        page = await console.open(f"/events?audited=true&limit=200&{filters}")
        listed = [row.attributes["data-key"] for row in select(page, "tbody tr")]

        exported = await console.submit(links_of(page, "a[href*='/events/export']")[0])

        assert exported.status_code == 200, (filters, text_of(exported, "[role=alert]"))
        assert [row["sequence"] for row in read_csv(exported.text)] == listed[::-1], filters
        sizes.append(len(listed))
    assert all(0 < size < sizes[0] for size in sizes[1:-1])


@pytest.mark.usefixtures("ids")
async def test_audit_export_is_marked_incomplete_only_while_its_lane_lacks_events(
    api: ApiHarness, console: ConsoleClient
) -> None:
    async def is_marked() -> list[bool]:
        form = await console.open("/events/export")
        name = (await console.submit(form)).headers["content-disposition"]
        return ["the audit lane is paused" in text_of(form), "incomplete" in name]

    await console.submit("/lanes/audit/pause")
    assert await is_marked() == [True, True]
    assert "incomplete" not in text_of(await console.open("/notifications"))

    await console.submit("/lanes/audit/resume")
    await run_lanes(api)
    await api.pool.execute(
        "UPDATE lane_checkpoints SET (last_seq, read_seq, heartbeat_at) = "
        "(SELECT last_seq, last_seq, now() FROM bus_state)"
    )
    assert await is_marked() == [False, False]


async def test_pages_that_a_paused_lane_fills_say_so(console: ConsoleClient, ids: dict[str, str]) -> None:
    for lane, path in (
        ("notifications", "/notifications"),
        ("projection", "/overview/scans"),
        ("projection", "/progress"),
        ("integrations", f"/integrations/{ids['integration_id']}"),
    ):
        await console.submit(f"/lanes/{lane}/pause")
        assert f"incomplete, because the {lane} lane is paused" in text_of(await console.open(path)), path


async def test_audit_rows_name_their_subjects_within_the_workspace(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    listed = text_of(await console.open("/events?audited=true&limit=200"), "tbody")

    assert f"Member {MEMBER}" in listed
    assert "Member …" not in listed
    async with api.caller("theirs") as theirs, api.pool.acquire() as conn:
        subjects = [f"member/{ids['member_id']}", "member/x"]
        assert await audit_trail.name_subjects(conn, theirs.workspace_id, subjects) == {}


async def test_report_of_the_overview_has_the_findings_that_it_counts(
    console: ConsoleClient, ids: dict[str, str]
) -> None:
    await console.submit(f"/findings/triage?ids={ids['finding_id']}", {"status": "accepted", "reason": "Old"})
    overview = await console.open("/")
    counted = sum(int(node.text()) for node in select(overview, ".stats a[href*='severity='] strong"))
    form = await console.open(links_of(overview, "a[href*='/report']")[0])

    assert f"It has {counted} open findings." in text_of(form)
    assert len(read_csv((await console.submit(form, {"format": "csv"})).text)) == counted
    assert len((await console.submit(form, {"format": "sarif"})).json()["runs"][0]["results"]) == counted
    whole = await console.submit(form, {"format": "csv", "with_dismissed": "true"})
    assert len(read_csv(whole.text)) == counted + 1
    accepted = await console.submit("/report?status=accepted")
    assert "0 open findings · 1 accepted or false positive" in text_of(accepted, "header")


async def test_tile_of_failures_says_how_many_it_leaves_out(flow: Flow, console: ConsoleClient) -> None:
    first, _ = [await fail_order(flow, OUTAGE) for _ in range(2)]
    tile = ".stats a[href*='status=failed']"
    assert text_of(await console.open("/"), tile) == "Failed this week 2"

    await console.submit(f"/runs/{first}/rerun-failed")

    assert text_of(await console.open("/"), tile) == "Failed this week 1 Plus 1 already rerun"


async def test_long_remedy_is_shown_to_its_end(
    api: ApiHarness, console: ConsoleClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    detail = "Something is broken. " * 30 + "Restart it."
    health = api.app.state.resources.health
    monkeypatch.setattr(health, "results", [CheckResult("lanes", CheckLevel.FAIL, detail)])

    for path in ("/", "/health"):
        assert detail in text_of(await console.open(path)), path


async def test_run_list_puts_whole_words_first_and_lists_each_run_once(
    caller: Caller, console: ConsoleClient
) -> None:
    exact, older, newer = [f"/runs/{await place_order(caller, n)}" for n in (1007, 11007, 21007)]

    first = await console.open("/runs?search=1007&limit=2")
    second = await console.open(links_of(first, "[rel=next]")[0])

    assert links_of(first, "tbody a") + links_of(second, "tbody a") == [exact, newer, older]
    assert not links_of(await console.open("/runs?search=1007&status=failed"), "tbody a")


async def test_bulk_rerun_shows_its_failures_and_can_be_narrowed(flow: Flow, console: ConsoleClient) -> None:
    api = flow.runs.api
    await fail_order(flow, "PermanentError: No such postcode <b>", "reserve")
    await fail_order(flow, "PermanentError: The warehouse is closed", "reserve")
    charged = await fail_order(flow, "PermanentError: The bank is down")
    await fail_shipment(flow, "PermanentError: No label")
    path = "/runs/rerun-cause?error_type=PermanentError"

    form = await console.open(path)

    failures = select(form, ".preview:has([data-label=Messages]) tbody tr")
    rows = [" ".join(row.text(separator=" ").split()) for row in failures]
    assert [row.partition(" Only these")[0] for row in rows] == [
        "checkout, step reserve: 2 runs",
        "checkout, step charge: 1 run",
        "shipment, step label: 1 run",
    ]
    assert all(text in rows[0] for text in ("No such postcode <b>", "The warehouse is closed"))
    narrowed = await console.open(links_of(form, ".preview a[href*=rerun-cause]")[1])
    assert "postcode" not in text_of(narrowed)
    await console.submit(narrowed)
    assert await api.pool.fetchval(
        "SELECT array_agg(rerun_of::text) FROM job_histories WHERE rerun_of IS NOT NULL"
    ) == [charged]
    assert "The bank is down" not in text_of(await console.open(path))
    async with api.caller("theirs") as theirs, signed_in(api, theirs.workspace_id, subject="eve") as other:
        assert not select(await other.open(path), ".preview")


async def test_first_scan_form_asks_for_a_worker_only_if_none_starts_by_itself(
    api: ApiHarness, console: ConsoleClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "Add one under Workers." in text_of(await console.open("/runs/new"))
    monkeypatch.setattr(keepalives, "is_supervised", lambda: True)

    local = text_of(await console.open("/runs/new"))

    assert ("starts a scan worker by itself" in local, "Add one" in local) == (True, False)
    async with api.caller("theirs") as theirs, signed_in(api, theirs.workspace_id, subject="eve") as other:
        assert "Add one under Workers." in text_of(await other.open("/runs/new"))


async def test_blank_upload_is_refused_beside_its_field(api: ApiHarness, console: ConsoleClient) -> None:
    for path in ("/runs/import", "/advisories/publications/upload", "/sources/upload"):
        for content in (b"", b"\xef\xbb\xbf \r\n"):
            response = await console.submit(path, {"name": "a", "kind": "list"}, ("a.txt", content))
            assert text_of(response, "#field-file-note") == "The file is empty. Choose another one.", path
    assert not await api.pool.fetch("SELECT FROM job_histories")


async def test_error_of_a_form_names_its_field_instead_of_a_flag(console: ConsoleClient) -> None:
    refused = await console.submit("/policies/exclusions/new", {"host": "unknown.test"})

    assert "allow unknown hosts." in text_of(refused, "[role=alert]")
    assert "--" not in text_of(refused)
