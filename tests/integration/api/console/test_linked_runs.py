"""Children and chains in the console."""

import re
from typing import Any, Final
from unittest.mock import AsyncMock

import pytest
from playwright.async_api import expect

from runlane.registry.inspection import queries
from runlane.registry.runs import search
from runlane.registry.runs.search import SearchPlan
from tests.support.api_harness import served
from tests.support.console import browser
from tests.support.console.client import ConsoleClient, create_link, links_of, text_of
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

ERROR: Final = "The parcel is too heavy"


async def ship_parcels(flow: Flow) -> None:
    """Start a parent with seven children, of which the last fails."""
    await flow.save("parcel", {"ship": echo()})
    parcels: list[Any] = [{"sku": f"sku-{number}"} for number in range(7)]
    await flow.start(parcels, parcels={"run": "child", "for_each": "list", "config": {"workflow": "parcel"}})
    *others, last = sorted(await flow.claim(), key=lambda item: item.id)
    await flow.queue.complete(*(item.ref for item in others))
    await flow.advance()
    await flow.queue.fail(last.ref, error=ERROR, had_no_effect=True)
    await flow.advance()


async def bill_months(flow: Flow) -> None:
    """Bring a subscription to its fifth month."""
    steps = {"bill": echo(), "message": {"run": "receive", "needs": ["bill"]}, "renew": echo("message")}
    await flow.save("subscription", steps, repeat="renew", key={"input": "customer"})
    await flow.start_saved("subscription", customer="ana", month="month-1")
    for month in range(1, 5):
        await flow.complete(f"invoice-{month}")
        (await flow.post("steps/message/send", value="go", key=str(month))).raise_for_status()
        await flow.complete({"customer": "ana", "month": f"month-{month + 1}"})
    await flow.advance()


async def test_parent_lists_its_failed_child_first_and_the_child_links_back(
    flow: Flow, console: ConsoleClient
) -> None:
    await ship_parcels(flow)

    parent = await console.open(f"/runs/{flow.id}")

    children = text_of(parent, "section:has(> header a[href*='parent='])")
    assert children.startswith("Children 1 failed , 6 completed All children")
    assert children.index(ERROR) < children.index("Completed")
    assert "calls parcel" in text_of(parent, "#step-parcels text")
    path = links_of(parent, "section:has(> header a[href*='parent=']) tbody a")[0]
    assert path in links_of(parent, ".split a")
    child = await console.open(path)
    assert links_of(child, ".notice a") == [f"/runs/{flow.id}"]
    assert not [link for link in links_of(child) if "rerun" in link]


async def test_chain_is_one_row_and_its_earlier_runs_can_be_found(flow: Flow, console: ConsoleClient) -> None:
    await bill_months(flow)
    await flow.post("steps/message/send", value="upgrade", key="plan")
    paths = [f"/runs/{run['id']}" for run in await flow.list_runs(chain=flow.id)]

    for path in ("/runs", "/runs?search=ana", "/search?q=ana", "/search?q=subscription/ana"):
        assert links_of(await console.open(path), "tbody a[href*='/runs/']") == paths[-1:], path
    for text in ("month-2", paths[1][-36:]):
        assert links_of(await console.open(f"/runs?search={text}"), "tbody a") == [paths[1]]
    latest = await console.open(paths[-1])
    every, *runs = links_of(latest, "#chain a")
    assert runs == paths == links_of(await console.open(every), "tbody a")[::-1]
    assert "then repeats" in text_of(latest, "#step-renew text")
    assert "message plan upgrade" in text_of(latest, "tbody").replace('"', "")
    assert links_of(await console.open(paths[0]), "#chain a")[1:] == [*paths[:3], paths[-1]]


@pytest.mark.parametrize("plan", [SearchPlan(), SearchPlan(excludes_misses=True)])
async def test_search_with_many_matches_finds_the_last_matching_run_of_an_old_chain(
    flow: Flow, console: ConsoleClient, monkeypatch: pytest.MonkeyPatch, plan: SearchPlan
) -> None:
    await bill_months(flow)
    await flow.runs.api.pool.execute("UPDATE job_histories SET created_at = created_at - interval '3 days'")
    paths = [f"/runs/{run['id']}" for run in await flow.list_runs(chain=flow.id)]
    monkeypatch.setattr(search, "MAX_LISTED_MATCHES", 0)
    monkeypatch.setattr(queries, "plan_search", AsyncMock(return_value=plan))

    for text, path in (("ana", paths[-1]), ("month-2", paths[1])):
        assert links_of(await console.open(f"/runs?search={text}"), "tbody a") == [path]


async def test_repetitions_show_their_dates_and_results(flow: Flow, console: ConsoleClient) -> None:
    await bill_months(flow)

    rows = text_of(await console.open(f"/runs/{flow.id}"), "#chain tbody")

    assert re.search(r"Completed Iteration 2 \d{4}-\d\d-\d\d [\d:]+ UTC month: month-3, customer: ana", rows)
    assert "Iteration 1 (this run)" in rows


@pytest.mark.slow
async def test_member_finds_the_failed_child_and_an_earlier_period(flow: Flow) -> None:
    api, caller = flow.runs.api, flow.runs.caller
    await ship_parcels(flow)
    parent = f"a[href$='/runs/{flow.id}']"
    await bill_months(flow)
    async with (
        served(api.app) as url,
        browser.launch_browser() as chromium,
        browser.open_tab(chromium) as page,
    ):
        await browser.sign_in(page, await create_link(api, caller.workspace_id, "analysts", origin=url))

        # Which child failed?
        await page.locator(parent).first.click()
        failed = page.locator("section", has=page.get_by_role("heading", name="Children")).locator("tbody tr")
        await expect(failed.first).to_contain_text(ERROR)
        assert not await browser.find_accessibility_violations(page)
        await failed.first.get_by_role("link").click()
        await expect(page.locator("main")).to_contain_text('"sku": "sku-6"')

        # What did this subscription do three periods ago?
        await page.locator("#navigation").get_by_role("link", name="Runs").click()
        await page.get_by_role("link", name="subscription ana").click()
        await page.locator("#chain").get_by_role("link", name="Iteration 2").click()
        await expect(page.locator("#steps")).to_contain_text("invoice-2")
        await browser.resize(page, browser.PHONE_WIDTH)
        assert not await browser.scrolls_sideways(page)
        assert not await browser.find_accessibility_violations(page)


async def test_first_iteration_shows_that_the_loop_has_failed_until_its_rerun(flow, console):
    await flow.save("pages", {"fetch": echo()}, repeat="fetch")
    await flow.start_saved("pages")
    first = f"/runs/{flow.id}"
    await flow.complete({"page": 2})
    (item,) = await flow.claim()
    await flow.queue.fail(item.ref, error=ERROR, had_no_effect=True)
    flow.id = (await flow.list_runs(chain=flow.id))[-1]["id"]

    assert re.search(f"latest is iteration 2: .*{ERROR}", text_of(await console.open(first), ".notice.bad"))

    await flow.rerun(failed=True)
    for page in range(3, 6):
        await flow.complete({"page": page})
    later = await console.open(first)
    assert "Iteration 2 (rerun)" in text_of(later, "#chain")
    assert ("Failed" in text_of(later, "#chain"), ERROR in text_of(later)) == (False, False)
