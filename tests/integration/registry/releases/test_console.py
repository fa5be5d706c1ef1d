"""What the console and the health checks say while two releases' workers run side by side."""

import re

import pytest

from api.health.model import CheckLevel
from tests.support.console.client import links_of, select, signed_in, text_of
from tests.support.health import run_check
from tests.support.registry.deployments import Shop, change
from tests.support.waiting import until

pytestmark = pytest.mark.integration

SOURCE = """
order = Workflow("order")

@order.step
def quote() -> int:
    return 5

review = order.approval("review", needs=[quote])

@order.step(needs=[review])
def charge(quote: int) -> None:
    note("charge")
"""


async def test_waiting_run_says_when_the_current_release_cannot_continue_it(shop: Shop) -> None:
    await shop.serve("1", SOURCE)
    path = f"/runs/{await shop.start(until_step='review')}"
    async with signed_in(shop.runs.api, shop.runs.caller.workspace_id) as console:
        await shop.serve("2", change(SOURCE, ('note("charge")', 'note("bill")')))
        assert "cannot continue" not in text_of(await console.open(path))

        await shop.serve("3", change(SOURCE, ("def charge", "def bill")))

        warning = text_of(await console.open(path), ".notice.warn")
        assert "shop@3 cannot continue this run. Step charge:" in warning
        assert "Keep a worker of shop@1" in warning


async def test_current_release_without_a_worker_is_reported_although_a_replaced_one_runs(shop: Shop) -> None:
    async def is_queue_healthy() -> bool:
        await shop.pool.execute(
            "UPDATE work_items SET created_at = now() - interval '2m', run_after = now() - interval '2m'"
        )
        result = await run_check(shop.runs.api.settings, "work queue")
        assert result.level is CheckLevel.OK or "only a replaced one has a worker" in result.detail
        return result.level is CheckLevel.OK

    await shop.serve("1", SOURCE)
    await shop.serve("2", change(SOURCE, ("return 5", "return 6")))
    async with signed_in(shop.runs.api, shop.runs.caller.workspace_id) as console:
        assert "no longer needed" in text_of(await console.open("/workflows/releases"))
        await shop.stop("2")
        await shop.start()
        await until(lambda: shop.pool.fetchval("SELECT true FROM work_items"))

        releases = text_of(await console.open("/workflows/releases"))

    assert ("no longer needed" in releases, "Start a worker of that" in releases) == (False, True)
    assert not await is_queue_healthy()
    await shop.roll_back("1")
    assert await is_queue_healthy()


async def test_pages_of_a_python_workflow_speak_only_of_runs_steps_and_attempts(shop: Shop) -> None:
    await shop.serve("1", SOURCE)
    done, waiting = [await shop.start(until_step="review") for _ in range(2)]
    await shop.approve(done)
    await shop.finish(done)
    async with signed_in(shop.runs.api, shop.runs.caller.workspace_id) as console:
        (workflow,) = links_of(await console.open(f"/runs/{done}"), "dd a[href*='/workflows/0']")
        pages = [workflow, f"{workflow}/start", f"{workflow}/schedule", f"/runs/{done}/steps/charge"]
        pages += [f"/runs/{waiting}{each}" for each in ("", "/cancel", "/pause", "/workers", "/steps/charge")]
        for path in pages:
            page = await console.open(path)
            source = text_of(page, "details.card > pre")  # The stored definition keeps its field names.
            text = text_of(page).replace(source, "")
            assert not re.findall(r"(?i).{0,30}\b(?:job|task|work item).{0,30}", text), path


async def test_blocked_run_offers_a_move_only_if_that_would_be_accepted(shop: Shop) -> None:
    await shop.serve("1", SOURCE)
    run_id = await shop.start(until_step="review")
    await shop.replace("2", change(SOURCE, ("-> int", "-> list[str]"), ("quote: int", "quote: list[str]")))
    await shop.approve(run_id)

    async def is_blocked() -> bool:
        await shop.pool.execute("UPDATE work_items SET created_at = now() - interval '2m'")
        return bool((await shop.runs.get(run_id))["blocked_reason"]) and not await shop.pool.fetchval(
            "SELECT true FROM run_steps WHERE step_id = 'review' AND status = 'running'"
        )

    assert "--current-release" not in await shop.until_refused(run_id, "2")
    await until(is_blocked)
    async with signed_in(shop.runs.api, shop.runs.caller.workspace_id) as console:
        page = await console.open(f"/runs/{run_id}")
        assert not select(page, "a[href*=rerun-current]")
        assert "--current-release" not in text_of(page)
        assert "repeat the step that has written it" in text_of(page)

        await shop.replace("3", change(SOURCE, ("def charge", "def bill")))

        assert select(await console.open(f"/runs/{run_id}"), "a[href*=rerun-current]")
