"""Questions about one order among 2,000 runs. Each takes three clicks after a search, or two commands."""

import re
from typing import Final

import pytest
from playwright.async_api import Locator, Page, expect

from tests.support.api_harness import ApiHarness, Caller
from tests.support.cli import Terminal
from tests.support.console import browser
from tests.support.console.client import create_link
from tests.support.console.orders import WORKER, seed_orders

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MAX_CLICKS: Final = 3

_INSERT_LATER_ORDERS: Final = """
INSERT INTO job_histories (workspace_id, name, kind, definition, definition_id, status, started_at, closed_at,
                           key, input)
SELECT workspace_id, name, kind, definition, definition_id, status, now(), now(),
  'checkout/' || n, jsonb_build_object('order', n::text)
FROM job_histories, generate_series(2001, 3997) AS n WHERE id = $1
"""


async def search_and_click(page: Page, *links: Locator) -> None:
    assert len(links) <= MAX_CLICKS
    await page.locator("#search").fill("checkout/1007")
    await page.keyboard.press("Enter")
    await expect(page.locator("h1")).to_have_text("Search")
    for link in links:
        async with page.expect_navigation():
            await link.click()


async def test_member_finds_an_orders_event_webhook_lanes_and_worker(
    api: ApiHarness, caller: Caller, terminal: Terminal
) -> None:
    orders = await seed_orders(api, caller)
    await api.pool.execute(_INSERT_LATER_ORDERS, orders.run_id)
    (found,) = (await terminal.run("run", "list", "--search", "checkout/1007")).out.splitlines()[1:]
    run_id = found.split()[0]

    async with browser.launch_browser() as chromium, browser.open_tab(chromium) as page:
        await browser.sign_in(
            page, await create_link(api, caller.workspace_id, "admins", origin=terminal.url)
        )
        order = page.locator("main tbody").get_by_role("link").first
        tabs = page.locator(".tabs")
        rows = page.get_by_role("row")

        # Which event started it?
        await search_and_click(page, order, page.get_by_role("link", name="event emitted:order.placed"))
        await expect(page.locator("main pre")).to_contain_text(orders.event_id)
        events = (await terminal.run("event", "list", "--run", run_id)).out
        assert re.search(r'emitted:order.placed\t.*"1007".*\trun checkout: completed', events)

        # Did its webhook arrive?
        await search_and_click(
            page, order, tabs.get_by_text("Events"), page.get_by_role("link", name="Warehouse")
        )
        await expect(rows.filter(has_text="Accepted")).to_contain_text("204")
        assert re.search(r"workflow.run.completed\t.*\tdelivery Warehouse: delivered", events)

        # Is any lane behind?
        await search_and_click(
            page, page.locator("#navigation").get_by_text("Events"), tabs.get_by_text("Lanes")
        )
        await expect(rows.filter(has_text="projection")).to_contain_text(re.compile(r"\d\d events .* behind"))
        assert re.search(r"projection\t\w+\t\d\d\t", (await terminal.run("event", "lanes")).out)

        # Which worker can run it?
        await search_and_click(page, order, tabs.get_by_text("Workers"))
        await expect(rows.filter(has_text="ship").get_by_role("link")).to_have_text([WORKER])
        assert (
            f"ship\ttask:steps.echo\t{WORKER}\t"
            in (await terminal.run("worker", "list", "--run", run_id)).out
        )
