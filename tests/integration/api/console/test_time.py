"""The chart of runs, the timeline of steps, times in the reader's zone, and what a run's page leaves out."""

import re
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import uuid4

import pytest
from playwright.async_api import expect

from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.console import browser
from tests.support.console.client import ConsoleClient, create_link, form_values, links_of, select, text_of
from tests.support.console.seed import run_lanes
from tests.support.registry.manual_runs import Flow
from tests.support.registry.orders import place_order
from tests.support.registry.task_steps import echo
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration

ERROR: Final = "The carrier knows no such postcode"

# An order every two hours for six days. The last 36 hours have a new release, under which every second fails.
_INSERT_HISTORY: Final = """
INSERT INTO job_histories (workspace_id, name, kind, definition, definition_id, key, status, release,
                           created_at, started_at, closed_at)
SELECT workspace_id, name, kind, definition, definition_id, 'order/' || n,
  CASE WHEN n <= 18 AND n % 2 = 0 THEN 'failed' ELSE 'completed' END,
  CASE WHEN n <= 18 THEN 'shop@1.5' ELSE 'shop@1.4' END, at, at, at + interval '3 s'
FROM job_histories, generate_series(1, 72) AS n, LATERAL (SELECT now() - n * interval '2 hours') AS t (at)
WHERE id = $1
"""


@pytest.mark.breaks_invariants
async def test_a_bar_lists_the_runs_that_it_counts(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    await api.pool.execute(_INSERT_HISTORY, await place_order(caller, 7))
    workflow = await api.pool.fetchval("SELECT '/workflows/' || id FROM workflow_definitions")

    for path in ("/", "/runs", "/runs?status=failed&search=order", workflow):
        page = await console.open(path)
        assert "9 failed" in text_of(page, ".chart .legend"), path
        bar = next(each for each in select(page, ".chart svg a") if each.css(".outcome-failed"))
        listed = await console.open(str(bar.attributes["href"]).removeprefix("/console"))
        counts = re.findall(r"(\d+) [a-z]", bar.text().rpartition(": ")[2])
        assert len(select(listed, "tbody tr")) == sum(map(int, counts)), path
        assert "order/18" in text_of(listed, "tbody")
    assert not select(await console.open("/runs?status=cancelled"), ".chart")


async def test_people_who_only_scan_see_no_tiles_of_runs(
    api: ApiHarness, caller: Caller, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await api.pool.execute("UPDATE job_histories SET kind = 'workflow'")  # How a scan is stored.
    assert "Open runs" not in text_of(await console.open("/"))

    await place_order(caller, 7)

    tiles = text_of(await console.open("/"), ".stats")
    assert tiles.startswith("Open runs ")
    assert "Hosts checked" in text_of(await console.open("/overview/scans"), ".stats")


async def test_an_error_is_printed_once_and_without_escape_codes(flow: Flow, console: ConsoleClient) -> None:
    await flow.start(charge=echo(), ship=echo("charge"), refund=echo() | {"undoes": "charge"})
    await flow.complete()
    (item,) = await flow.claim()
    await flow.queue.fail(item.ref, error=ERROR)
    await flow.complete()
    await flow.advance()
    await flow.runs.api.pool.execute("UPDATE work_attempts SET log = $1", "\x1b[1;31mred\x1b[0m \x07")

    page = await console.open(f"/runs/{flow.id}")

    assert text_of(page).replace(text_of(page, "#step-ship title"), "").count(ERROR) == 1
    assert text_of(page, ".log") == "red ⟦U+0007⟧"
    assert select(page, "#step-charge.undone:not(.off)")
    assert re.search(r"ship Queued \d.* Running \d", text_of(page, "#steps"))


async def test_times_are_in_the_zone_of_the_cookie(flow: Flow, console: ConsoleClient) -> None:
    await flow.start(gate={"run": "approval"})
    await flow.advance()

    for zone, suffix in {
        "Asia/Tokyo": "JST",
        "../etc/passwd": "UTC",
        "Asia": "UTC",
        "No/Where": "UTC",
    }.items():
        console.http.cookies.set("runlane-zone", zone)
        page = text_of(await console.open(f"/runs/{flow.id}"))
        assert set(re.findall(r"\d\d:\d\d:\d\d (\w+)", page)) == {suffix}, zone
    console.http.cookies.set("runlane-zone", "Asia/Tokyo")
    (since,) = select(await console.open("/runs?since=2020-01-01T20:00"), "input[name=since]")
    assert since.attributes["value"] == "2020-01-02T05:00"


async def test_events_name_their_run_or_host_and_hide_jobs_only_while_browsing(
    api: ApiHarness, caller: Caller, console: ConsoleClient, ids: dict[str, str], flow: Flow
) -> None:
    flow.id = await flow.runs.start({"charge": echo()}, name="order", key="1007")
    await flow.complete()
    await flow.advance()
    await run_lanes(api)

    assert not re.search(
        r"job.completed|work_item.done", text_of(await console.open("/events?limit=200"), "tbody")
    )
    for path in ("/events?jobs=true", "/events?type=job.*,work_item.*", f"/events?run={flow.id}"):
        rows = text_of(await console.open(path), "tbody")
        assert "job.completed charge order 1007" in rows, path
        assert "work_item.done steps.echo order 1007" in rows, path
    scans = await console.open(f"/events?run={ids['run_id']}&type=job.failed")
    assert text_of(scans, "[data-label=About]").startswith("ci.acme.test")


@pytest.mark.parametrize(
    ("note", "field", "text"),
    [("fragile", "input_count", "3"), ("", "input", '{"count": 3, "note": ""}')],
    ids=["in fields", "as JSON if a field would change it"],
)
async def test_edited_input_starts_a_new_run(
    api: ApiHarness, caller: Caller, console: ConsoleClient, note: str, field: str, text: str
) -> None:
    inputs = {"count": "integer", "note": {"type": "string", "default": "none"}}
    await save(caller, "pack", jobs={"gate": {"run": "approval"}}, inputs=inputs)
    body = {"definition": "pack", "input": {"count": 2, "note": note}}
    run_id = (await caller.http.post("/v1/runs", json=body)).json()["run_id"]
    assert f"/runs/{run_id}/edit" in links_of(await console.open(f"/runs/{run_id}"))
    form = await console.open(f"/runs/{run_id}/edit")
    assert "2" in form_values(form)[field][0]

    await console.submit(form, {field: text})

    stored = await api.pool.fetch("SELECT input FROM job_histories WHERE name = 'pack' ORDER BY id")
    assert [row[0] for row in stored] == [{"count": 2, "note": note}, {"count": 3, "note": note}]


async def test_edited_input_of_an_inline_definition_keeps_its_steps_and_key(
    flow: Flow, console: ConsoleClient
) -> None:
    flow.id = await flow.runs.start({"gate": {"run": "approval"}}, key="k", input={"n": 1})
    assert (await console.submit(f"/runs/{flow.id}/edit", {"input": '{"n": 2}'})).status_code == 409
    await flow.post("cancel")

    page = await console.submit(f"/runs/{flow.id}/edit", {"input": '{"n": 2}'})

    run = await flow.runs.get(page.url.path.rpartition("/")[2])
    assert (run["key"], run["input"], run["steps"][0]["step_id"]) == ("k", {"n": 2}, "gate")


async def test_edited_input_runs_a_reused_key_again_only_if_confirmed(
    caller: Caller, console: ConsoleClient
) -> None:
    await save(caller, "pay", jobs={"gate": {"run": "approval"}}, key={"input": "order"}, reuse=True)
    body = {"definition": "pay", "input": {"order": "7", "postcode": "none"}}
    run_id = (await caller.http.post("/v1/runs", json=body)).json()["run_id"]
    await caller.http.post(f"/v1/runs/{run_id}/cancel")
    edited = {"input": '{"order": "7", "postcode": "10115"}'}

    refused = await console.submit(f"/runs/{run_id}/edit", edited)
    started = await console.submit(f"/runs/{run_id}/edit", edited | {"no_reuse": "true"})

    assert (refused.status_code, text_of(started, "#flash")) == (409, "Run started.")


@pytest.mark.slow
@pytest.mark.breaks_invariants
async def test_member_finds_when_failures_began_their_release_and_a_runs_time(
    api: ApiHarness, caller: Caller, flow: Flow
) -> None:
    flow.id = await place_order(caller, 7)
    await flow.advance()
    await api.pool.execute(_INSERT_HISTORY, flow.id)
    async with (
        served(api.app) as url,
        browser.launch_browser() as chromium,
        browser.open_tab(chromium, time_zone="Asia/Tokyo") as page,
    ):
        await browser.sign_in(page, await create_link(api, caller.workspace_id, "analysts", origin=url))
        assert not await browser.find_accessibility_violations(page)

        # When did failures begin, and which release was that?
        await page.locator(".chart svg a:has(.outcome-failed)").first.click()
        await expect(page.locator("tbody tr", has_text="Failed")).to_contain_text("shop@1.5")
        await page.get_by_role("link", name="checkout order/18").click()
        await expect(page.locator("dl")).to_contain_text(re.compile(r"shop@1\.5.* JST", re.DOTALL))

        # A time is entered in the reader's zone.
        await page.goto(f"{url}/console/runs")
        await page.locator("summary").get_by_text("Since", exact=True).click()
        since = page.get_by_label("Since", exact=True).last
        await since.fill(f"{datetime.now(UTC) + timedelta(hours=8):%Y-%m-%dT%H:%M}")
        await expect(page.locator("tbody tr")).to_have_count(1)

        # Where did this run spend its time?
        await page.get_by_role("link", name="checkout 7").click()
        await page.get_by_role("link", name=re.compile("review: waiting")).click()
        for width in (browser.DESKTOP_WIDTH, browser.PHONE_WIDTH):
            await browser.resize(page, width)
            await expect(page.locator("#steps rect.phase-waiting")).to_be_visible()
            assert not await browser.scrolls_sideways(page)
        assert not await browser.find_accessibility_violations(page)


async def test_graph_of_the_demos_order_fits_a_laptop(flow: Flow, console: ConsoleClient) -> None:
    names = ["lines", "reserve", "is_large", "review", "invoice", "payment", "ship"]
    steps = {name: echo(*names[:number][-1:]) for number, name in enumerate(names)}
    steps["reserve"] |= {"for_each": "lines"}
    await flow.start(None, **steps, void_invoice=echo() | {"undoes": "invoice"})

    assert select(await console.open(f"/runs/{flow.id}"), ".graph svg.fitted")


async def test_retest_step_shows_as_waiting(flow: Flow, console: ConsoleClient) -> None:
    flow.id = await flow.runs.start({"verify": {"run": "retest"}}, input={"vulnerability_id": str(uuid4())})
    await flow.advance()

    page = await console.open(f"/runs/{flow.id}")

    assert re.fullmatch(r". verify Waiting .*retest", text_of(page, "#step-verify text"))
    assert select(page, "#steps rect.phase-waiting")
