"""What the console shows to a workspace that runs workflows, scans, both or neither."""

import re
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from unittest.mock import Mock
from uuid import uuid4

import pytest
from playwright.async_api import Locator, expect

from api.console.halves import Half, list_halves
from api.console.routing import Context
from runlane.alerts.notifications.service import create_notifications
from runlane.bridge.events import EVENT_CATALOG, BusEvent, envelope
from runlane.bridge.events.payloads.administration import HealthFailed
from runlane.registry.inspection.workspace_use import WorkspaceUse
from runlane.workspaces.api_keys import Permission
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.cli import Terminal
from tests.support.console import browser
from tests.support.console.client import ConsoleClient, create_link, links_of, select, signed_in, text_of
from tests.support.console.seed import run_lanes
from tests.support.registry.failed_orders import (
    DECLINED,
    OUTAGE,
    fail_order,
    fail_shipment,
    fail_tolerated_parcel,
)
from tests.support.registry.manual_runs import Flow
from tests.support.registry.shops import CART
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

CAUSES: Final = "section:has(td a[href*='error_type='])"
MAIN_ACTION: Final = ".heading .actions > .primary"


async def test_workspace_of_workflows_is_shown_nothing_about_scans(
    flow: Flow, console: ConsoleClient
) -> None:
    await fail_order(flow, OUTAGE)

    overview = await console.open("/")

    assert (text_of(overview, MAIN_ACTION), text_of(overview, ".tabs")) == ("Start run", "")
    for path in (
        "/",
        "/runs",
        "/workflows",
        "/work-items",
        "/notifications",
        "/notifications/preferences",
        "/schedules",
    ):
        page = await console.open(path)
        assert not select(page, "main [name='target'], main [value^='vulnerability']"), path
        assert "scan" not in text_of(page).lower().replace("scan schedule", ""), path


async def test_workflow_is_scheduled_and_listed_without_scans_until_there_is_a_target(
    flow: Flow, console: ConsoleClient, tmp_path: Path
) -> None:
    await flow.save("report", {"work": echo()})
    api = flow.runs.api

    choice = await console.open("/schedules/new")
    form = await console.submit(choice, {"workflow": select(choice, "option")[1].attributes["value"]})
    created = await console.submit(form, {"name": "Nightly", "input": '{"day": 1}'})
    edited = await console.submit(links_of(created, "a[href$='/edit']")[0], {"name": "Daily"})

    assert "scan" not in text_of(form, "main").lower()
    assert [each in text_of(edited) for each in ("Daily", "Definition report", '{"day": 1}')] == [True] * 3
    async with served(api.app) as url:
        terminal = Terminal(url, flow.runs.caller.key, tmp_path, api.settings)
        before = await terminal.run("workflow", "list")
        await api.add_target(flow.runs.caller)
        after = await terminal.run("workflow", "list")
    assert "report" in before.out
    assert ["domain_discovery" in each.out for each in (before, after)] == [False, True]
    assert select(await console.open("/schedules/new"), "[name='target']")


async def test_workspace_of_scans_is_shown_no_filter_for_workflows(
    console: ConsoleClient, ids: dict[str, str]
) -> None:
    overview, runs = await console.open("/"), await console.open("/runs")

    assert text_of(overview, MAIN_ACTION) == "Scan"
    assert text_of(overview, ".tabs a") == "Attack surface Progress"
    assert select(runs, "[name='target']")
    assert not select(runs, "[name='owes_undo'], [name='release']")


async def test_each_half_has_its_own_overview(
    flow: Flow, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await flow.save("gated", {"gate": {"run": "approval"}})
    assert text_of(await console.open("/"), ".tabs [aria-current]") == "Attack surface"
    await fail_order(flow, OUTAGE)

    workflows = await console.open("/")
    scans = await console.open(links_of(workflows, ".tabs a")[1])

    assert text_of(workflows, ".tabs a") == "Workflows Attack surface Progress"
    assert [text_of(page, MAIN_ACTION) for page in (workflows, scans)] == ["Start run", "Scan"]
    assert ["Fix first" in text_of(page) for page in (workflows, scans)] == [False, True]
    assert ["checkout" in text_of(page) for page in (workflows, scans)] == [True, False]
    assert "Release check" not in text_of(workflows)


async def test_notifications_can_be_read_by_topic(
    flow: Flow, console: ConsoleClient, ids: dict[str, str], tmp_path: Path
) -> None:
    await fail_order(flow, OUTAGE)
    await run_lanes(flow.runs.api)

    every, workflows, scans = [
        text_of(await console.open(path), "tbody")
        for path in links_of(await console.open("/notifications"), ".tabs a")
    ]

    assert ["checkout" in text for text in (every, workflows, scans)] == [True, True, False]
    assert ["shop.acme.test" in text for text in (every, workflows, scans)] == [True, False, True]
    api = flow.runs.api
    async with served(api.app) as url:
        terminal = Terminal(url, flow.runs.caller.key, tmp_path, api.settings)
        listed = (await terminal.run("notification", "list", "--topic", "workflows")).out
    assert ("checkout" in listed, "shop.acme.test" in listed) == (True, False)


async def test_problem_is_listed_under_the_topic_of_its_subject(
    flow: Flow, console: ConsoleClient, ids: dict[str, str]
) -> None:
    run_id = await fail_order(flow, OUTAGE)
    pool, workspace_id = flow.runs.api.pool, flow.runs.caller.workspace_id
    nightly = {"name": "Nightly", "definition": "checkout", "cron": "0 3 * * *"}
    find_definition = "SELECT 'definition/' || id FROM workflow_definitions WHERE name = $1"
    subjects = {
        "of-task": f"work_item/{uuid4()}",
        "of-order": f"run/{run_id}",
        "of-checkout": await pool.fetchval(find_definition, "checkout"),
        "of-nightly": f"schedule/{(await flow.runs.post('schedules', **nightly))['id']}",
        "of-source": f"source/{uuid4()}",
        "of-scan": f"run/{ids['run_id']}",
        "of-weekly": await pool.fetchval(find_definition, "weekly"),
        "of-rescan": f"schedule/{ids['schedule_id']}",
        "of-key": f"api_key/{uuid4()}",
    }
    async with pool.acquire() as conn, conn.transaction():
        for problem, subject in subjects.items():
            payload = HealthFailed(check="workspaces", problem=problem)
            event = envelope(EVENT_CATALOG.health.failed, payload, workspace_id=workspace_id, subject=subject)
            await create_notifications(conn, [BusEvent(event, 0, datetime.now(UTC))])

    every, workflows, scans = [
        set(re.findall(r"\bof-\w+", text_of(await console.open(path), "tbody")))
        for path in links_of(await console.open("/notifications"), ".tabs a")
    ]

    assert every == set(subjects)
    assert workflows == {"of-task", "of-order", "of-checkout", "of-nightly", "of-key"}
    assert scans == {"of-source", "of-scan", "of-weekly", "of-rescan", "of-key"}


async def test_rerun_of_a_cause_does_not_count_a_tolerated_child(flow: Flow, console: ConsoleClient) -> None:
    await fail_shipment(flow, OUTAGE)
    await fail_tolerated_parcel(flow, OUTAGE)

    form = await console.open("/runs/rerun-cause?workflow=parcel&error_type=ConnectionError")

    assert text_of(form, "#action button") == "Rerun 1 run"
    assert "This leaves out 1 child run" in text_of(form)


async def test_status_shows_scanning_only_with_a_target(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        empty = await terminal.run("status")
        await api.add_target(caller)
        scanning = await terminal.run("status")

    assert ["LAST SCAN" in each.out for each in (empty, scanning)] == [False, True]
    assert ["--app MODULE`, or scan" in each.err for each in (empty, scanning)] == [True, False]


@pytest.mark.core
async def test_overview_names_the_commonest_failure_and_reruns_only_its_runs(
    flow: Flow, console: ConsoleClient
) -> None:
    victims = [await fail_order(flow, OUTAGE, step_id) for step_id in ("charge", "reserve")]
    victims.append(await fail_shipment(flow, OUTAGE))
    await fail_order(flow, DECLINED)

    overview = await console.open("/")

    assert text_of(overview, f"{CAUSES} td:not([data-label='Latest'], .buttons)") == (
        "ConnectionError Steps charge, label, reserve 3 CardDeclined Step charge 1"
    )
    assert "Failed this week 4" in text_of(overview, ".stats")
    done = await console.submit(links_of(overview, f"{CAUSES} .buttons a")[0])
    assert "Reran 3 of 3 runs." in text_of(done)
    assert [run["id"] for run in await flow.list_runs(was_rerun="true")] == victims
    assert "ConnectionError" not in text_of(await console.open("/"), CAUSES)


async def test_recent_failures_are_those_that_ended_recently(flow: Flow, console: ConsoleClient) -> None:
    slow, old = [await fail_order(flow, OUTAGE) for _ in range(2)]
    pool = flow.runs.api.pool
    await pool.execute("UPDATE job_histories SET created_at = now() - interval '30 days'")
    await pool.execute("UPDATE job_histories SET closed_at = now() - interval '8 days' WHERE id = $1", old)

    overview = await console.open("/")

    (link,) = links_of(overview, f"{CAUSES} [data-label='Runs'] a")
    assert len(select(await console.open(link), "tbody tr")) == 1
    await console.submit(links_of(overview, f"{CAUSES} .buttons a")[0])
    assert [run["id"] for run in await flow.list_runs(was_rerun="true")] == [slow]


async def test_failure_of_a_workflow_that_scans_is_counted_with_the_scans(
    flow: Flow, console: ConsoleClient, ids: dict[str, str]
) -> None:
    run_id = await fail_order(flow, OUTAGE)
    await flow.runs.api.pool.execute(
        "UPDATE job_histories SET kind = (SELECT kind FROM job_histories WHERE id = $2) WHERE id = $1",
        run_id,
        ids["run_id"],
    )

    assert "ConnectionError" in text_of(await console.open("/overview/scans"), CAUSES)


@pytest.mark.parametrize(
    ("permission", "half"), [(Permission.RUNS_READ, Half.WORKFLOWS), (Permission.INVENTORY_READ, Half.SCANS)]
)
def test_each_half_needs_its_permission(permission: Permission, half: Half) -> None:
    context = Mock(spec=Context, can=lambda asked: asked is permission)

    assert list_halves(context, WorkspaceUse(has_scans=True, has_workflow_runs=True)) == [half]


async def test_workflow_counts_its_failures_by_step_and_describes_its_steps(
    flow: Flow, console: ConsoleClient, tmp_path: Path
) -> None:
    for step_id in ("charge", "charge", "reserve"):
        run = await flow.runs.get(await fail_order(flow, OUTAGE, step_id))

    page = await console.open(f"/workflows/{run['definition_id']}")

    links = links_of(page, f"{CAUSES} [data-label='Runs'] a")
    assert text_of(page, f"{CAUSES} [data-label='Runs']") == "2 1"
    assert [len(select(await console.open(link), "tbody tr")) for link in links] == [2, 1]
    assert text_of(page, ".described span") == "Charge the customer's card."
    step = await console.open(f"/runs/{run['id']}/steps/charge")
    assert (text_of(step, ".step h2"), "customer's card" in text_of(step, ".step p")) == ("charge", True)
    api = flow.runs.api
    async with served(api.app) as url:
        terminal = Terminal(url, flow.runs.caller.key, tmp_path, api.settings)
        assert "ConnectionError\tcharge\t2" in (await terminal.run("workflow", "show", "checkout")).out
        cause = ("--error-type", "ConnectionError", "--failed-step", "charge")
        assert "Reran 2 of 2" in (await terminal.run("run", "rerun", "--failed", *cause, "--yes")).err


async def test_list_shows_children_under_their_parent(flow: Flow, console: ConsoleClient) -> None:
    await fail_shipment(flow, OUTAGE)

    runs = await console.open("/runs")

    assert len(select(runs, "tbody tr")) == 1
    assert text_of(runs, "tbody a[href*='parent=']") == "2 failed children 1 completed child"
    children = await console.open(links_of(runs, "tbody a[href*='parent=']")[0])
    assert text_of(children, "tbody .note a") == "Child of shipment Child of shipment"
    assert not select(children, "#bulk")


async def test_unknown_pivot_of_a_child_needs_a_person(flow: Flow, console: ConsoleClient) -> None:
    await flow.save("payout", {"pay": echo() | {"pivot": True}})
    await flow.start(kid={"run": "child", "pivot": True, "config": {"workflow": "payout"}})
    await flow.crash()

    (child,) = await flow.list_runs(has_unknown_pivot="true")

    overview = await console.open("/")
    assert "With unknown pivots 1" in text_of(overview, ".stats")
    assert f"/runs/{child['id']}/steps/pay/record" in links_of(overview, ".buttons a")


async def test_parent_offers_no_rerun_while_its_child_owes_an_undo(
    flow: Flow, console: ConsoleClient
) -> None:
    refund = {"run": "task:steps.echo", "undoes": "pay"}
    await flow.save("kid", {"pay": echo(), "refund": refund, "ship": echo("pay")})
    await flow.start(kid={"run": "child", "config": {"workflow": "kid", "keep_completed": True}})
    await flow.complete()
    for _ in ("ship", "refund"):
        await flow.crash()
    (child,) = await flow.list_runs(owes_undo="true")

    assert not [link for link in links_of(await console.open(f"/runs/{flow.id}")) if "rerun" in link]
    await flow.runs.post(f"runs/{child['id']}/steps/refund/settle", reason="Refunded by hand")
    assert f"/runs/{flow.id}/rerun-failed" in links_of(await console.open(f"/runs/{flow.id}"))


async def test_unread_signals_have_their_actions_beside_them(flow: Flow, console: ConsoleClient) -> None:
    await flow.save("cart", **CART)
    await flow.start_saved("cart", customer="ana")
    for key in "ab":
        (await flow.post("steps/click/send", value=key, key=key)).raise_for_status()
    await flow.crash()
    await flow.complete()
    await flow.advance()

    links = links_of(await console.open(f"/runs/{flow.id}"), "section:has([data-label='Sent by']) header a")

    assert links == [f"/runs/{flow.id}/steps/click/discard", f"/runs/{flow.id}/steps/give_back/undo"]
    assert "Unread signals discarded." in text_of(await console.submit(links[0], {"reason": "Out of date"}))


async def test_run_behind_a_concurrency_limit_is_shown_as_queued(flow: Flow, console: ConsoleClient) -> None:
    await flow.save("export", {"work": echo()}, concurrency=1)
    for _ in range(2):
        await flow.start_saved("export")
        await flow.advance()

    assert text_of(await console.open("/runs?status=accepted"), "tbody .status") == "◐ Queued"


async def test_step_is_neither_a_job_nor_a_work_item_in_the_lists(flow: Flow, console: ConsoleClient) -> None:
    await fail_order(flow, OUTAGE)
    await flow.start(work=echo())
    await flow.advance()

    for path in ("/jobs", "/work-items"):
        assert not select(await console.open(path), "tbody tr, .heading .actions a"), path
    for path in (f"/jobs?run={flow.id}", "/work-items?kind=steps.echo"):
        page = await console.open(path)
        assert select(page, "tbody tr")
        assert "Retry" not in text_of(page), path


async def test_cancelling_all_scan_jobs_spares_the_steps_of_workflows(
    flow: Flow, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await flow.start(work=echo())
    await flow.advance()

    await console.submit("/jobs/cancel-all")

    live = await flow.runs.api.pool.fetch("SELECT tool_id FROM jobs WHERE completed_at IS NULL")
    assert [row["tool_id"] for row in live] == ["task"]


async def test_scheduled_run_is_started_by_its_schedule(flow: Flow, ids: dict[str, str]) -> None:
    api = flow.runs.api
    await api.pool.execute(
        "UPDATE job_histories SET trigger = 'schedule', schedule_id = $2, created_by = 'bo' WHERE id = $1",
        ids["run_id"],
        ids["schedule_id"],
    )
    async with signed_in(api, flow.runs.caller.workspace_id) as console:
        page = await console.open(f"/runs/{ids['run_id']}")

    assert text_of(page, f"dd a[href$='{ids['schedule_id']}']").startswith("schedule ")
    assert "On behalf of bo" in text_of(page, "dl")


@pytest.mark.slow
async def test_four_questions_take_at_most_three_clicks_each(flow: Flow, ids: dict[str, str]) -> None:
    victims = [await fail_order(flow, OUTAGE) for _ in range(2)]
    await fail_order(flow, DECLINED)
    await flow.start(manager={"run": "approval", "config": {"message": "Pay this expense?"}})
    await flow.advance()
    api, workspace_id = flow.runs.api, flow.runs.caller.workspace_id
    async with (
        served(api.app) as url,
        browser.launch_browser() as chromium,
        browser.open_tab(chromium) as page,
    ):
        await browser.sign_in(page, await create_link(api, workspace_id, origin=url))

        def list_rows(heading: str) -> Locator:
            return page.locator("section", has=page.get_by_role("heading", name=heading)).locator("tbody tr")

        # What is the commonest failure, and what needs my approval? Neither takes a click.
        await expect(list_rows("Failures by cause").first).to_contain_text("ConnectionError")
        await expect(list_rows("Runs that need you").first).to_contain_text("Pay this expense?")
        assert not await browser.find_accessibility_violations(page)

        # Rerun only the runs that the outage failed.
        await list_rows("Failures by cause").first.get_by_role("link", name="Rerun these runs").click()
        await page.get_by_role("button", name="Rerun 2 runs").click()
        await expect(page.locator("#flash")).to_have_text("Reran 2 of 2 runs.")
        assert [run["id"] for run in await flow.list_runs(was_rerun="true")] == victims

        # What should I fix first?
        await page.locator(".tabs").get_by_role("link", name="Attack surface").click()
        await expect(list_rows("Fix first").first).to_contain_text("Environment file exposed")
