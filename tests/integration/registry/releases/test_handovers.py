"""A rerun on the current release keeps what a run has done, and is refused if it would lose something."""

from typing import Any
from uuid import UUID

import pytest

from tests.support.registry.deployments import Shop, change
from tests.support.waiting import until

pytestmark = pytest.mark.integration

ORDER = """
order = Workflow("order")

@order.step
def reserve(seats: int = 1) -> int:
    note("reserve", current_step().idempotency_key)
    return 7

@order.undo(reserve)
def release(result: int, seats: int) -> None:
    note("release", current_step().idempotency_key, result, seats)

review = order.approval("review", needs=[reserve])

@order.step(needs=[review])
def ship() -> None:
    note("ship")
"""
RENAMED = change(
    ORDER, ("def ship()", "def deliver(reserve: int)"), ('"ship"', '"deliver", reserve'), ("= 1", "= 2")
)


async def move(shop: Shop, run_id: str, **options: object) -> Any:
    body = {"current_release": True, **options}
    return (await shop.runs.caller.http.post(f"/v1/runs/{run_id}/rerun", json=body)).json()


async def strand(shop: Shop) -> str:
    await shop.serve("1", ORDER)
    run_id = await shop.start(until_step="review")
    await shop.replace("2", RENAMED)
    await shop.approve(run_id)
    await until(lambda: shop.pool.fetchval("SELECT true FROM work_items WHERE kind = 'order.ship'"))
    return run_id


async def test_stranded_run_keeps_its_results_and_is_approved_again(shop: Shop) -> None:
    old = await strand(shop)

    new = (await move(shop, old))["run_id"]
    await shop.approve(new)

    assert await shop.finish(new) == "completed"
    assert [each[1] for each in shop.effects] == ["reserve", "deliver"]
    assert shop.effects[1] == ["2", "deliver", 7]
    ended = await shop.runs.get(old)
    assert (ended["status"], ended["successor_id"], ended["owed_undos"]) == ("cancelled", new, [])


async def test_new_run_compensates_with_the_old_key_and_arguments(shop: Shop) -> None:
    new = (await move(shop, await strand(shop)))["run_id"]
    await shop.runs.until_started(new, "review")

    await shop.runs.post(f"runs/{new}/steps/review/refuse")

    assert await shop.finish(new) == "failed"
    key = shop.effects[0][2]
    assert shop.effects == [["1", "reserve", key], ["2", "release", key, 7, 1]]

    await shop.replace("3", change(RENAMED, ('"review"', '"check"')))
    assert "'review' was refused" in (await move(shop, new))["detail"]


async def test_refused_handover_leaves_the_run_open(shop: Shop) -> None:
    await shop.serve("1", ORDER)
    run_id = await shop.start(until_step="review")
    assert (await move(shop, run_id))["code"] == "run.same_release"

    await shop.replace("2", change(ORDER, ("-> int", "-> str"), ("result: int", "result: str")))
    assert "`reserve` was stored as int" in (await move(shop, run_id))["detail"]
    await shop.replace("3", change(ORDER, ("reserve", "book")))
    assert "has no such step" in (await move(shop, run_id))["detail"]

    run = await shop.runs.get(run_id)
    assert (run["closed_at"], run["successor_id"]) == (None, None)


async def test_failed_fan_out_goes_on_with_a_fix_that_reads_a_new_step(shop: Shop) -> None:
    source = """
order = Workflow("order")

@order.step
def items() -> list[int]:
    note("items")
    return [1, 2]

#step
@order.for_each(items)
def pack(item: int) -> None:
    if item == 2 and VERSION == "1":
        raise PermanentError("Too large.")
    note("pack", item)
"""
    await shop.serve("1", source)
    old = await shop.start()
    assert await shop.finish(old) == "failed"
    fix = ("#step", "@order.step\ndef box() -> str: return 'large'")
    await shop.replace(
        "2", change(source, fix, ("item: int", "item: int, box: str"), (", item)", ", item, box)"))
    )

    assert await shop.finish((await move(shop, old))["run_id"]) == "completed"
    assert shop.effects == [["1", "items"], ["1", "pack", 1], ["2", "pack", 2, "large"]]


async def test_child_follows_its_parent_with_its_compensation_and_its_timer(shop: Shop) -> None:
    source = """
payment = Workflow("payment")

@payment.step
def charge() -> None: note("charge")

@payment.undo(charge)
def refund() -> None: note("refund")

settled = payment.wait("settled", "30d", needs=[charge])

@payment.step(needs=[settled])
def book() -> None: note("book")

order = Workflow("order")
paid = order.child("paid", payment)
"""
    deadlines = "SELECT array_agg(due_at) FROM jobs WHERE step_id = 'settled' AND picked_at IS NOT NULL"
    await shop.serve("1", source)
    old = await shop.start()
    await until(lambda: shop.pool.fetchval(deadlines))
    await shop.pool.execute("UPDATE jobs SET due_at = due_at - interval '20 days' WHERE step_id = 'settled'")
    await shop.replace("2", change(source, ("def book", "def file")))

    new = (await move(shop, old))["run_id"]

    await until(lambda: shop.pool.fetchval(f"SELECT cardinality(({deadlines})) = 2"))
    first, second = await shop.pool.fetchval(deadlines)
    assert abs((second - first).total_seconds()) < 5
    child = await shop.pool.fetchval("SELECT release FROM job_histories WHERE parent_id = $1", UUID(new))
    assert child == "shop@2"
    await shop.runs.post(f"runs/{new}/cancel")
    assert await shop.finish(new) == "cancelled"
    assert shop.effects == [["1", "charge"], ["2", "refund"]]


async def test_parent_stays_open_if_its_child_cannot_follow(shop: Shop) -> None:
    source = f"""{ORDER}
calm = Workflow("calm")
calm.wait("pause", "30d")

parent = Workflow("parent")
parent.child("fitting", calm)
parent.child("ordered", order, keep_completed=True)
"""
    await shop.serve("1", source)
    run_id = await shop.start("parent")
    await until(
        lambda: shop.pool.fetchval("SELECT count(*) = 2 FROM jobs WHERE step_id IN ('pause', 'review')")
    )
    await shop.replace("2", change(source, ("-> int", "-> str"), ("result: int", "result: str")))

    refusal = await move(shop, run_id)

    assert refusal["code"] == "run.no_fit"
    assert "cannot be moved" in refusal["detail"]
    assert await shop.pool.fetchval("SELECT count(*) FROM job_histories WHERE closed_at IS NULL") == 3


async def test_run_is_not_moved_while_its_own_or_its_childs_task_is_running(shop: Shop, tmp_path) -> None:
    gate = tmp_path / "gate"
    source = f"""
import asyncio, os

order = Workflow("order")

@order.step
async def pack() -> None:
    note("pack")
    while not os.path.exists({str(gate)!r}):
        await asyncio.sleep(0.05)

parent = Workflow("parent")
parent.child("ordered", order)
"""
    await shop.serve("1", source)
    run_ids = [await shop.start(name) for name in ("order", "parent")]
    await until(lambda: len(shop.effects) == 2)
    await shop.serve("2", source)

    refusals = [(await move(shop, run_id)).get("code") for run_id in run_ids]
    gate.touch()

    assert refusals == ["run.busy", "run.busy"]
    assert [await shop.finish(run_id) for run_id in run_ids] == ["completed", "completed"]
