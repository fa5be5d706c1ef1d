"""The console in Chromium: daily tasks, live updates and hostile content."""

import json
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, expect

from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.console import browser
from tests.support.console.browser import choose, press
from tests.support.console.client import MEMBER, PASSWORD, create_link, totp_code
from tests.support.console.pages import CONTENT
from tests.support.console.seed import HOSTILE, STEPS, FakeScanner, fill_path, run_lanes, seed_workspace
from tests.support.link import Link
from tests.support.registry.importer import Importer
from tests.support.scanner.scan_host import enroll

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@dataclass(frozen=True, slots=True)
class Tab:
    """A signed-in tab, which reaches the API through `link`."""

    page: Page
    origin: str
    link: Link

    async def open(self, path: str) -> None:
        await self.page.goto(f"{self.origin}/console{path}")

    async def open_live(self, path: str) -> None:
        await self.open(path)
        await expect(self.page.locator("#live")).to_have_text("Live")

    def find(self, name: str, within: str = "#content") -> Locator:
        """Return the link or button with this text."""
        return self.page.locator(f"{within} :is(a, button)").filter(has_text=re.compile(f"^{name}")).first

    def row(self, text: str) -> Locator:
        return self.page.locator("tbody tr", has_text=text).first


@pytest_asyncio.fixture(scope="module")
async def chromium() -> AsyncIterator[Browser]:
    async with browser.launch_browser() as launched:
        yield launched


@pytest_asyncio.fixture
async def tab(chromium: Browser, api: ApiHarness, caller: Caller) -> AsyncIterator[Tab]:
    async with (
        served(api.app) as url,
        Link.to("127.0.0.1", int(url.rpartition(":")[2])) as link,
        browser.open_tab(chromium) as page,
    ):
        origin = f"http://127.0.0.1:{link.port}"
        # Without the fallback poll, only the event stream can update a page.
        await page.add_init_script("window.setInterval = () => 0")
        await browser.sign_in(
            page, await create_link(api, caller.workspace_id, origin=origin), sets_password=True
        )
        yield Tab(page, origin, link)


@pytest.mark.ci
async def test_scan_watch_triage_and_download_by_keyboard(api: ApiHarness, caller: Caller, tab: Tab) -> None:
    page, keyboard = tab.page, tab.page.keyboard
    await caller.http.put("/v1/definitions", json={"definition": {"name": "perimeter", "jobs": STEPS}})
    scanner = FakeScanner(api, await enroll(api.pool, caller.workspace_id))
    await api.pool.execute("UPDATE workers SET toolsets = '{probe,browser}'")

    await page.goto(f"{page.url}runs")
    await press(tab.find("Scan"))
    await expect(page.locator("#field-target")).to_be_focused()
    await keyboard.type("acme.test")
    await press(page.get_by_text("More options"))
    await press(page.get_by_label("Definition"), "p")
    await press(page.get_by_label("Ports"), "x")
    await keyboard.press("Enter")
    await expect(page.get_by_role("alert")).to_contain_text("Ports:")
    await expect(page.locator("#field-target")).to_have_value("acme.test")
    await press(page.get_by_label("Ports"), "Control+a")
    await keyboard.press("Backspace")
    await keyboard.press("Enter")

    await expect(page.locator("#step-findings")).to_contain_text("Not started")
    await expect(page.locator("#live")).to_have_text("Live")
    await page.evaluate("window.isSamePage = true")
    await scanner.run(page.url.rpartition("/")[2], STEPS)
    await run_lanes(api)
    await expect(page.locator(".badges")).to_contain_text("Completed")
    await expect(page.locator("#step-urls")).to_contain_text("1 of 4 failed")
    await expect(page.locator("#content .notice")).to_contain_text("21 of 21 jobs finished")
    await expect(page.locator("#unread")).not_to_be_empty()
    assert await page.evaluate("window.isSamePage")

    await press(tab.find("Findings"))
    for name in ("Environment file", "Git repository"):
        await press(tab.row(name).get_by_role("checkbox"), "Space")
    await press(tab.find("Triage", "#bulk"))
    await expect(page.locator("dialog")).to_contain_text("Set the status or severity of 2 findings")
    await press(page.locator("#field-status"), "f")
    await press(page.locator("#field-reason"), "x")
    await keyboard.press("Enter")
    await expect(page.locator("#flash")).to_have_text("Updated 2 findings.")
    await expect(tab.row("Git repository")).to_have_count(0)
    await tab.open("/findings?status=any")
    await expect(tab.row("Git repository")).to_contain_text("False positive")

    await press(tab.find("Download report"))
    await press(page.locator("#field-format"), "j")
    async with page.expect_download() as started:
        await press(tab.find("Download report", "dialog"))
    report = json.loads((await (await started.value).path()).read_text())
    assert "Directory listing enabled" in {finding["name"] for finding in report["findings"]}


async def test_twenty_findings_are_triaged_by_keyboard_without_leaving_the_list(
    api: ApiHarness, caller: Caller, tab: Tab
) -> None:
    page, keyboard, side = tab.page, tab.page.keyboard, tab.page.locator("#side")
    rows = "".join(f"Weakness {number:02},high,h{number % 2}.test\n" for number in range(20))
    await Importer(api, caller).run(f"Title,Severity,Location\n{rows}".encode())
    names = [each["name"] for each in (await caller.http.get("/v1/findings")).json()["items"]]
    # The first page keeps its rows, so it has to be turned. Later pages lose rows and gain those of the next.
    keys = "vvvvvv" + "fdevffvdffeffd"

    async def type_key(key: str) -> None:
        await expect(side).not_to_have_attribute("aria-busy", "true")
        await keyboard.press(key)

    async def fill_form(key: str, text: str) -> None:
        await type_key(key)
        await expect(side).to_have_attribute("aria-busy", "false")
        await expect(page.locator("dialog [required]")).to_be_focused()
        await keyboard.type(text)
        await keyboard.press("Control+Enter" if key == "c" else "Enter")

    await tab.open_live("/findings?limit=6")
    await page.evaluate("window.isSamePage = true")
    await type_key("j")
    await fill_form("c", "jk")
    await expect(side.locator(".timeline p")).to_have_text("jk")
    assert not await browser.find_accessibility_violations(page)
    await fill_form("f", " ")
    await expect(page.get_by_role("alert")).to_contain_text("Give a reason")
    await type_key("Escape")
    for number, (name, key) in enumerate(zip(names, keys, strict=True)):
        if number in (6, 7):  # Back over the start of a page, and to a row that has left the filter.
            await expect(side.locator(".heading h2")).to_have_text(name)
            await type_key("k")
            await expect(side.locator(".heading h2")).to_have_text(names[number - 1])
            await type_key("j")
        await expect(side.locator(".heading h2")).to_have_text(name)
        await expect(page.locator("tr[aria-current]")).to_contain_text(name)
        await fill_form(key, str(number))
    await expect(side.get_by_role("status")).to_have_text("Updated 1 finding. This is the end of the list.")
    await browser.resize(page, browser.PHONE_WIDTH)
    assert not await browser.scrolls_sideways(page)
    await type_key("Escape")
    await expect(side).to_be_hidden()
    await expect(page.locator(".filters summary", has_text="New since")).to_be_hidden()
    await press(tab.find(r"\+ Add filter"))
    await expect(page.locator(".filters summary", has_text="New since")).to_be_focused()

    assert await page.evaluate("window.isSamePage")
    statuses = {"v": "confirmed", "f": "false_positive", "e": "accepted", "d": "resolved"}
    stored = await api.pool.fetch(
        """SELECT name, coalesce(changes ->> 'status', 'resolved'), comment FROM finding_activity a
           JOIN vulnerabilities v ON v.id = finding_id
           WHERE actor NOTNULL AND changes ?| '{status,fix_reported}'"""
    )
    assert set(map(tuple, stored)) == {(names[n], statuses[key], str(n)) for n, key in enumerate(keys)}


async def test_filters_apply_at_once_also_to_actions_on_all_matches(
    api: ApiHarness, caller: Caller, tab: Tab
) -> None:
    page, rows = tab.page, tab.page.locator("tbody tr")
    await Importer(api, caller).run(
        b"Title,Severity,Location\nA,high,a.test\nB,low,b.test\nC,medium,c.test\n"
    )
    await tab.open_live("/findings")
    await page.evaluate("window.isSamePage = true")

    await press(page.locator("#filter-severity [value=high]"), "Space")
    await expect(rows).to_have_count(1)
    await press(page.locator("#filter-severity [value=low]"), "Space")
    await expect(rows).to_have_count(2)
    await expect(page.locator("#filter-severity [value=low]")).to_be_focused()
    await page.keyboard.press("Escape")
    await expect(page.locator(".filters summary:focus")).to_have_text("Severity High, Low")
    await page.locator("#filter-search").fill("b.test")
    await page.keyboard.press("Enter")
    await expect(rows).to_have_count(1)

    await expect(page.locator("#bulk")).to_be_hidden()
    await rows.get_by_role("checkbox").check()
    await expect(page.locator("#bulk [name=_back]")).to_have_value(re.compile("search=b.test"))
    await choose(tab.find("Triage all matches"))
    await expect(page.locator("dialog")).to_contain_text("Change 1 finding, on all pages")
    assert await page.evaluate("window.isSamePage")


async def test_second_factor_from_setup_to_a_sign_in_link(api: ApiHarness, caller: Caller, tab: Tab) -> None:
    page = tab.page
    await tab.open("/account")
    await choose(tab.find("Set up second factor"))
    await page.get_by_label("Code for this key").fill(totp_code(await page.inner_text(".preview code")))
    await page.get_by_label("Your password").fill(PASSWORD)
    await page.keyboard.press("Enter")
    await expect(page.locator("h1")).to_have_text("Second factor added")
    codes = (await page.inner_text("pre")).split()

    await tab.open("/members")
    await choose(tab.find("2FA policy"))
    await page.get_by_label("Require a second factor").check()
    await page.get_by_label("Your password").fill(PASSWORD)
    await page.get_by_label("Authenticator code").fill(codes[0])
    await page.keyboard.press("Enter")
    await expect(page.locator(".badges")).to_have_text("2FA is required")

    await tab.find("Sign out", "nav").click()
    await tab.find("Sign out", "dialog").click()
    await expect(page.locator("h1")).to_have_text("Sign in")
    await page.goto(await create_link(api, caller.workspace_id, origin=tab.origin))
    await page.get_by_label("Authenticator code").fill(codes[1])
    await page.keyboard.press("Enter")
    await expect(page.locator("h1")).to_have_text("Overview")


async def test_recovery_needs_confirmation_and_permission(
    chromium: Browser, api: ApiHarness, caller: Caller, tab: Tab
) -> None:
    page, ids = tab.page, await seed_workspace(api, caller)
    await tab.open("/work-items")
    await tab.row("openssh.pdf").get_by_role("checkbox").check()
    await tab.find("Retry", "#bulk").click()
    await tab.find("Retry", "dialog").click()
    await expect(tab.row("openssh.pdf")).to_contain_text("Runnable")

    await tab.open(f"/dead-letters/{ids['letter_id']}")
    await choose(tab.find("Delete"))
    await expect(page.locator("dialog")).to_contain_text("Delete 1 dead letter?")
    await page.keyboard.press("Escape")
    await tab.find("Redrive").click()
    await tab.find("Redrive", "dialog").click()
    await expect(page.locator(".badges")).to_contain_text("Redrive requested")

    # The member becomes read-only while a form is open.
    run_path = f"/runs/{ids['open_run_id']}"
    await tab.open(f"{run_path}/cancel")
    await create_link(api, caller.workspace_id, "viewers")
    await tab.find("Cancel run").click()
    await expect(page.locator("main")).to_contain_text("'runs:write'")
    await tab.open(run_path)
    await expect(page.locator(".badges")).to_contain_text("Running")
    await expect(page.locator("main [data-dialog]")).to_have_count(0)

    async with browser.open_tab(chromium, has_scripts=False) as plain:
        await browser.sign_in(plain, await create_link(api, caller.workspace_id, origin=tab.origin))
        await plain.get_by_role("link", name="Runs", exact=True).click()
        await plain.get_by_role("link", name="Release check").click()
        await choose(plain.locator("a", has_text="Cancel run"))
        await expect(plain.locator("main")).to_contain_text("its 4 unfinished jobs?")
        await plain.get_by_role("button", name="Cancel run").click()
        await expect(plain.locator(".badges")).to_contain_text("Cancelled")


async def test_rows_stay_under_the_pointer_and_catch_up_after_an_outage(
    api: ApiHarness, caller: Caller, tab: Tab
) -> None:
    page, target = tab.page, await api.add_target(caller)
    runs = [await api.start_run(caller, target)]
    await tab.open_live("/runs")
    row = page.locator(f"[data-key='{runs[0]}']")
    await row.hover()
    before = await row.bounding_box()
    runs.append(await api.start_run(caller, target))
    await caller.http.post(f"/v1/runs/{runs[0]}/cancel")
    await run_lanes(api)
    await expect(row).to_contain_text("Cancelled")
    await expect(page.locator(".held")).to_have_text("1 new")
    assert await row.bounding_box() == before

    await page.mouse.move(0, 0)
    tab.link.cut()
    await expect(page.locator("#live")).to_have_text("Reconnecting")
    runs += [await api.start_run(caller, target) for _ in range(2)]
    await run_lanes(api)
    tab.link.restore()
    await expect(page.locator("#live")).to_have_text("Live")
    rows = page.locator("tbody tr")
    await expect(rows).to_have_count(len(runs))
    assert await rows.evaluate_all("rows => rows.map(row => row.dataset.key)") == runs[::-1]


async def test_ended_session_clears_the_page_and_keeps_an_open_form(
    api: ApiHarness, caller: Caller, tab: Tab
) -> None:
    page = tab.page
    await tab.open_live("/targets")
    await tab.find("Add targets").click()
    await page.locator("#field-text").fill("kept.test")
    await api.pool.execute("UPDATE sessions SET active_at = now() - interval '61 minutes'")
    await expect(page.locator("#content")).to_be_empty()
    await tab.find("Add targets", "dialog").click()
    await page.get_by_label("Email or user name").fill(MEMBER)
    await page.get_by_label("Password").fill(PASSWORD)
    await tab.find("Sign in").click()
    await expect(page.locator("#field-text")).to_have_value("kept.test")

    await tab.open_live("/targets")
    await api.pool.execute("UPDATE sessions SET expires_at = now()")
    await expect(page.locator("h1")).to_have_text("Sign in")


async def test_hostile_content_is_inert_and_fits_a_phone(api: ApiHarness, caller: Caller, tab: Tab) -> None:
    page = tab.page
    ids = await seed_workspace(api, caller, f"{HOSTILE}\u202e\x1b]52;c;eA=={'W' * 10_000}")
    await browser.resize(page, browser.PHONE_WIDTH)
    for path in CONTENT:
        await tab.open(fill_path(path, ids))
        assert not await browser.scrolls_sideways(page), path
        assert not await page.evaluate("document.getAnimations().length"), path

    await browser.resize(page, browser.DESKTOP_WIDTH)
    await tab.open(f"/findings/{ids['finding_id']}")
    await expect(page.locator("pre", has_text="Server: ")).to_contain_text(f"{HOSTILE}⟦U+202E⟧")
    await tab.find("Triage").click()
    await expect(page.locator("dialog")).to_contain_text(HOSTILE)


async def test_no_text_of_a_table_is_cut_off(tab: Tab, ids: dict[str, str]) -> None:
    find_cut = """() => [...document.querySelectorAll("td, td *")]
      .filter((node) => node.clientWidth > 1 && getComputedStyle(node).overflow !== "visible")
      .filter((node) => node.scrollWidth > node.clientWidth + 1 || node.scrollHeight > node.clientHeight + 1)
      .map((node) => node.textContent)"""
    await browser.resize(tab.page, 1280)
    for path in ("/keys", "/projects", "/runs", "/exposure", f"/targets/{ids['target_id']}", "/work-items"):
        await tab.open(path)
        assert await tab.page.evaluate(find_cut) == [], path


async def test_api_reference_sends_a_request_with_a_key(tab: Tab, caller: Caller) -> None:
    page = tab.page
    await caller.http.post("/v1/targets", json={"value": "127.0.0.9"})
    await page.goto(f"{tab.origin}/docs")
    await page.get_by_role("button", name="Authorize").first.click()
    await page.locator(".modal-ux input").fill(caller.http.headers["Authorization"].removeprefix("Bearer "))
    await page.locator(".modal-ux button[type=submit]").click()
    await page.locator(".modal-ux .btn-done").click()

    await page.locator("#operations-tag-targets").click()
    await page.locator(".opblock-get [data-path='/v1/targets']").click()
    await page.get_by_role("button", name="Try it out").click()
    await page.get_by_role("button", name="Execute").click()

    await expect(page.locator(".live-responses-table")).to_contain_text("127.0.0.9")
