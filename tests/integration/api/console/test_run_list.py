"""The list of runs, its bulk actions, and the runs on the overview."""

import asyncio
import re
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Page, expect

from lanes.tasks.backlogs import advance_operations
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.console import browser
from tests.support.console.client import ConsoleClient, create_link, links_of, select, signed_in, text_of
from tests.support.registry.manual_runs import Flow
from tests.support.registry.orders import copy_order, list_runs, place_order
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import Runs, echo

pytestmark = pytest.mark.integration


@pytest_asyncio.fixture
async def order(api: ApiHarness, caller: Caller, idle_harness: RunHarness) -> str:
    """The run of order 1, which waits for its approval."""
    flow = Flow(Runs(api, caller, idle_harness))
    flow.id = await place_order(caller, 1, postcode="SW1A")
    await flow.advance()
    return flow.id


@pytest_asyncio.fixture
async def page(api: ApiHarness, caller: Caller, order: str) -> AsyncIterator[Page]:
    """A browser on the overview of 2,000 orders."""
    await copy_order(api.pool, order, range(2, 2_001))
    async with (
        served(api.app) as url,
        browser.launch_browser() as chromium,
        browser.open_tab(chromium) as tab,
    ):
        await browser.sign_in(tab, await create_link(api, caller.workspace_id, origin=url))
        yield tab


async def test_search_shows_an_exact_key_first_and_is_not_repeated(
    caller: Caller, console: ConsoleClient
) -> None:
    exact, older, newer = [f"/runs/{await place_order(caller, number)}" for number in (7, 70, 71)]

    first = await console.open("/runs?search=checkout/7&limit=2")
    second = await console.open(links_of(first, "[rel=next]")[0])

    assert links_of(first, "tbody a") + links_of(second, "tbody a") == [exact, newer, older]
    assert links_of(await console.open("/search?q=checkout/7"), "tbody a") == [exact, newer, older]
    assert links_of(await console.open("/search?q=7"), "tbody a") == [exact, newer, older]
    assert not select(first, "#live")


async def test_words_of_scans_appear_only_with_scans(
    api: ApiHarness, caller: Caller, console: ConsoleClient, order: str
) -> None:
    for path in ("/", "/runs"):
        shown = await console.open(path)
        assert not re.findall("scan|target|host|finding|import", text_of(shown).lower()), path
        assert text_of(shown, ".heading .primary") == "Start run"
        assert "Needs approval checkout 1 order_id: 1, postcode: SW1A" in text_of(shown)

    await api.start_run(caller, await api.add_target(caller))
    assert "/runs/new" in links_of(await console.open("/runs"))
    assert "Findings" not in text_of(await console.open("/runs"), "th")
    assert "Findings" in text_of(await console.open("/runs?kind=scan"), "th")


@pytest.mark.breaks_invariants
async def test_counts_are_exact_and_lead_to_their_runs(
    api: ApiHarness, console: ConsoleClient, order: str
) -> None:
    await copy_order(api.pool, order, range(2, 402))
    await console.submit(f"/runs/cancel?ids={order}")

    overview = await console.open("/")
    assert text_of(overview, ".card:not(.chart) > header small") == "400 waiting for approval"
    (path,) = links_of(overview, ".card:not(.chart) > header small a")
    assert text_of(await console.open(path), ".totals nav") == "All 400 ◐ Running 400"
    runs = await console.open("/runs")
    assert text_of(runs, ".totals nav") == "All 401 ◐ Running 400 – Cancelled 1"
    assert "An approval (400)" in text_of(runs, ".filters")
    assert (await console.open(links_of(runs, ".export")[0])).text.count("checkout/") == 401


@pytest.mark.breaks_invariants
async def test_search_puts_whole_words_first(api: ApiHarness, console: ConsoleClient, order: str) -> None:
    await copy_order(api.pool, order, range(10, 20))

    found = await console.open("/search?q=checkout/1")

    first, *others = links_of(found, "tbody a")
    assert (first, len(others)) == (f"/runs/{order}", 4)
    assert "More matches" in text_of(found)


@pytest.mark.usefixtures("order")
async def test_search_has_only_the_lists_that_a_member_may_read(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    await api.pool.execute(
        "INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen) "
        "VALUES ($1, $2, 'checkout.test', now(), now())",
        caller.workspace_id,
        await api.add_target(caller),
    )
    sections = {"runs:read": {"runs", "workflows"}, "events:read": {"events"}, "inventory:read": {"hosts"}}
    for permission, expected in sections.items():
        await api.pool.execute("UPDATE permission_groups SET permissions = $1", [permission])
        found = await console.open("/search?q=CheckOut")
        text = text_of(found).lower()
        assert {name for name in ("runs", "workflows", "events", "hosts") if name in text} == expected


async def test_search_shows_runs_only_to_their_readers(
    api: ApiHarness, caller: Caller, console: ConsoleClient, order: str
) -> None:
    async def sees_order(client: ConsoleClient) -> list[bool]:
        paths = ("/search?q=sw1a", "/runs?search=sw1a", "/runs/cancel-all?search=sw1a", "/")
        return [bool(re.search("checkout|1 open run", (await client.http.get(path)).text)) for path in paths]

    assert all(await sees_order(console))
    async with api.caller("theirs") as other, signed_in(api, other.workspace_id, subject="eve") as foreign:
        assert not any(await sees_order(foreign))
    async with signed_in(api, caller.workspace_id, "analysts", "bo"):
        member_id = await api.pool.fetchval("SELECT id FROM members WHERE subject = 'bo'")
    await console.submit(f"/members/{member_id}/projects", {"is_limited": "true"})
    async with signed_in(api, caller.workspace_id, "analysts", "bo") as limited:
        assert not any(await sees_order(limited))
    await api.pool.execute("UPDATE permission_groups SET permissions = '{inventory:read,runs:write}'")
    assert not any(await sees_order(console))


async def test_bulk_action_takes_no_more_runs_than_its_form_showed(
    caller: Caller, console: ConsoleClient, order: str
) -> None:
    cancel = await console.open("/runs/cancel-all")
    later = await place_order(caller, 2)
    assert text_of(await console.submit(cancel), "#flash") == "Cancelled 1 of 1 run."

    rerun = await console.open("/runs/rerun-all?workflow=checkout")
    await console.submit(f"/runs/{later}/cancel")
    again = await console.submit(rerun)
    assert "now matches 2 instead of 1" in text_of(again, "[role=alert]")
    assert len(await list_runs(caller)) == 2
    assert text_of(await console.submit(again), "#flash") == "Reran 2 of 2 runs."

    skipped = await console.submit(f"/runs/rerun-failed?ids={order}")
    assert "has already been rerun" in text_of(skipped, "tbody")
    assert not select(skipped, "#flash")


@pytest.mark.slow
@pytest.mark.breaks_invariants
async def test_where_is_order_1007(caller: Caller, page: Page) -> None:
    (run,) = await list_runs(caller, key="checkout/1007")
    rows = page.locator("tbody tr")
    await page.get_by_label("Search everything").fill("order 1007")
    await page.keyboard.press("Enter")
    await expect(rows).to_have_count(1)
    await expect(rows).to_contain_text("Step review: Waiting for approval")
    await page.get_by_role("link", name="checkout 1007").click()
    await expect(page).to_have_url(re.compile(run["id"]))

    await page.get_by_label("Main").get_by_role("link", name="Runs").click()
    await page.get_by_placeholder("Search by key, ID or input").fill(run["id"])
    await page.keyboard.press("Enter")
    await expect(rows).to_have_count(1)
    await expect(rows).to_contain_text("checkout 1007")
    await browser.resize(page, browser.PHONE_WIDTH)
    assert not await browser.scrolls_sideways(page)
    assert await browser.find_accessibility_violations(page) == []


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.breaks_invariants
async def test_cancel_all_that_match_among_2000(api: ApiHarness, caller: Caller, page: Page) -> None:
    await page.get_by_role("link", name="2,000 waiting for approval").click()
    await page.get_by_label("Search this list").fill("checkout/1")
    await page.keyboard.press("Enter")
    await expect(page.get_by_label("Statuses")).to_contain_text("All 1,111")
    await browser.choose(page.get_by_text("Cancel all open"))
    await page.get_by_label("Count").fill("1111")
    assert await browser.find_accessibility_violations(page) == []
    await page.get_by_role("button", name="Cancel 1,111 runs").click()
    await expect(page.locator("main")).to_contain_text("1,101 to go.")

    (run,) = await list_runs(caller, key="checkout/1999")
    await caller.http.post(f"/v1/runs/{run['id']}/cancel")
    await advance_operations(api.pool, asyncio.Event())

    await expect(page.locator("main")).to_contain_text("Cancelled 1,110 of 1,111 runs. Skipped 1.")
    await expect(page.locator("tbody tr")).to_contain_text("checkout/1999")
    assert await browser.find_accessibility_violations(page) == []
    assert await api.pool.fetchval("SELECT count(*) FROM job_histories WHERE closed_at IS NULL") == 889


async def test_jobs_name_the_workflow_and_key_of_their_run(console: ConsoleClient, order: str) -> None:
    jobs = await console.open(f"/jobs?run={order}")

    assert text_of(jobs, "td[data-label=Run]") == "checkout 1"
    assert links_of(jobs, "td[data-label=Run] a") == [f"/runs/{order}"]


@pytest.mark.slow
async def test_long_key_and_rerun_button_stay_inside_their_cells(flow: Flow) -> None:
    api, caller = flow.runs.api, flow.runs.caller
    await flow.save("checkout", {"charge": echo()}, key={"input": "order"})
    await flow.start_saved("checkout", order="europe-west/wholesale/" * 4)
    await flow.crash()
    await flow.advance()
    is_inside = """(link) => {
      const own = link.getBoundingClientRect(), cell = link.closest("td").getBoundingClientRect();
      return own.left >= cell.left && own.right <= cell.right;
    }"""
    async with (
        served(api.app) as url,
        browser.launch_browser() as chromium,
        browser.open_tab(chromium) as tab,
    ):
        await browser.sign_in(tab, await create_link(api, caller.workspace_id, origin=url))
        assert await tab.locator("td.buttons a").evaluate(is_inside)
        await tab.goto(f"{url}/console/runs")
        assert await tab.locator("td[data-label=Run] a").evaluate(is_inside)


async def test_filtered_chart_does_not_deny_the_failures_that_it_hides(
    console: ConsoleClient, order: str
) -> None:
    chart = text_of(await console.open("/runs?status=accepted,running"), ".chart header")

    assert "None of these runs failed" in chart
