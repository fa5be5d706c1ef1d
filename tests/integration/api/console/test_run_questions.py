"""What people ask about a run, answered within three clicks of a search, and by two commands."""

from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest
from playwright.async_api import Page, expect

from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.cli import Terminal
from tests.support.console import browser
from tests.support.console.client import create_link
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import Runs, lanes
from tests.support.work import order_tasks
from tests.support.work.work_runner_harness import queue_worker

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(600)]

ORDER: Final = {
    "reserve": {"run": "task:orders.reserve"},
    "charge": {"run": "task:orders.charge", "needs": ["reserve"]},
    "ship": {"run": "task:orders.ship", "needs": ["charge"], "arguments": {"payment": "charge"}},
    "refund": {"run": "task:orders.refund", "undoes": "charge"},
}
_INSERT_LATER_ORDERS: Final = """
INSERT INTO job_histories (workspace_id, name, kind, definition, status, started_at, closed_at, key, input)
SELECT workspace_id, name, kind, definition, 'completed', now(), now(),
  'order/' || n, jsonb_build_object('number', n)
FROM job_histories, generate_series(2001, 3997) AS n WHERE key = 'order/1007'
"""


async def open_order(page: Page, terminal: Terminal, number: str) -> str:
    """Open an order with a search and one click, and return what two commands say about it."""
    await page.locator("#search").fill(number)
    await page.keyboard.press("Enter")
    await page.wait_for_url("**/search?*")
    await page.locator("tbody a[href*='/runs/']").first.click()
    await expect(page.locator(".heading")).to_contain_text(f"order/{number}")
    _, row = (await terminal.run("run", "list", number)).out.splitlines()
    return (await terminal.run("run", "show", row.split()[0])).out


async def ask_why_it_is_not_moving(page: Page, terminal: Terminal) -> None:
    answer = "Attempt 1 of 10 failed: ConnectionError: warehouse is down. Next attempt at "
    assert answer in await open_order(page, terminal, "1007")
    await expect(page.locator("#content .notice").last).to_contain_text(answer)
    assert not await browser.find_accessibility_violations(page)
    await page.get_by_role("link", name="Retry now").click()
    await page.get_by_role("button", name="Retry now").click()
    await expect(page.locator("#content .notice").last).to_contain_text("Attempt 2 of 10 failed")


async def ask_which_line_failed(page: Page, shown: str) -> None:
    for answer in ("return CARRIERS[country]", "KeyError: 'AQ'", '"country": "AQ"', '"payment": "ch_1008"'):
        assert answer in shown
        await expect(page.locator(".split > .card")).to_contain_text(answer)
    await expect(page.locator(".log").last).to_contain_text("offer 399")
    assert not await browser.find_accessibility_violations(page)


async def ask_whether_it_was_refunded(page: Page, shown: str) -> None:
    assert "charge\tundone\tCompleted. Later compensated by refund." in shown
    await expect(page.locator(".notice")).to_contain_text("Compensated steps: charge.")
    await page.locator("#step-charge.undone").click()
    await expect(page.locator(".step")).to_contain_text("Later compensated by refund.")


async def find_a_step_among_thirty(page: Page, url: str) -> None:
    for width, frame in ((browser.DESKTOP_WIDTH, ".graph"), (browser.PHONE_WIDTH, ".steps")):
        await browser.resize(page, width)
        await page.goto(url)
        await expect(page.locator(f"{frame} [aria-current]")).to_contain_text("s24")
        await expect(page.locator(f"{frame} [aria-current]")).to_be_in_viewport(ratio=0.9)
        assert not await browser.scrolls_sideways(page)
        assert not await browser.find_accessibility_violations(page)


async def test_run_answers_why_it_is_stuck_what_failed_and_what_was_undone(
    api: ApiHarness, caller: Caller, run_harness: RunHarness, tmp_path: Path
) -> None:
    runs = Runs(api, caller, replace(run_harness, workspace_id=caller.workspace_id))
    async with (
        lanes(runs.harness),
        queue_worker(api.settings, work_apps=order_tasks.__name__, work_slots=1),
        served(api.app) as url,
        browser.launch_browser() as chromium,
        browser.open_tab(chromium) as page,
    ):
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        await runs.harness.until("SELECT count(*) > 0 FROM work_kinds")
        for number in (1007, 1008):
            await runs.start(ORDER, key=f"order/{number}", input={"number": number, "country": "AQ"})
        followed = (await terminal.run("run", "logs", "--follow")).out
        assert followed.count("Comparing the rates") == 400
        assert "ship #1 | ValueError: no carrier" in followed
        chain = {
            f"s{n}": {"run": "task:orders.refund", "needs": [f"s{n - 1}"] if n else []} for n in range(30)
        }
        chain["s24"]["run"] = "approval"
        long_run = await runs.start(chain)
        await api.pool.execute(_INSERT_LATER_ORDERS)
        await browser.sign_in(page, await create_link(api, caller.workspace_id, origin=url))

        await ask_why_it_is_not_moving(page, terminal)
        shown = await open_order(page, terminal, "1008")
        await ask_which_line_failed(page, shown)
        await ask_whether_it_was_refunded(page, shown)
        await runs.until_started(long_run, "s24")
        await find_a_step_among_thirty(page, f"{url}/console/runs/{long_run}")
