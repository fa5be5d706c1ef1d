"""Starts and signals that race with real workers and Temporal."""

import asyncio
from uuid import UUID

import pytest

from lanes.tasks.triggers import run_triggers
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.ci]

BUILD = """
import time

class Push(BaseModel):
    branch: str
    commit: int

build = Workflow("build", Push, key="branch")

@build.step
def reserve(commit: int) -> None:
    note("begin", commit)
    time.sleep(0.05)

@build.undo(reserve)
def release(commit: int) -> None:
    time.sleep(0.05)
    note("end", commit)

tested = build.receive("tested", bool, needs=[reserve])
"""
PAYMENT = """
class Due(BaseModel):
    order_id: str
    left: int = 12

payment = Workflow("payment", Due, key="order_id")
news = payment.receive("news", int)

@payment.repeat
def credit(due: Due, news: int) -> Due | None:
    note(news)
    return Due(order_id=due.order_id, left=due.left - 1) if due.left > 1 else None

order = Workflow("order", Due)
review = order.approval("review")
order.child("paid", payment, needs=[review])
"""


@pytest.fixture(autouse=True)
async def _triggers(shop):
    stop = asyncio.Event()
    running = asyncio.create_task(run_triggers(shop.pool, stop))
    yield
    stop.set()
    await running


async def post(shop, path, **body):
    """Repeat a request that finds the workspace busy, as the SDK and the command line do."""
    while (response := await shop.runs.caller.http.post(f"/v1/{path}", json=body)).status_code == 429:
        assert response.json()["code"] in ("workspace.busy", "lock_timeout")
    assert response.is_success, response.text
    return response.json()


@pytest.mark.parametrize("gap_s", [0, 1.5], ids=["at once", "in bursts"])
async def test_fifty_pushes_end_with_one_build_of_the_newest_commit(shop, gap_s):
    await shop.serve("1", BUILD)

    async def push(commit):
        await asyncio.sleep(commit // 10 * gap_s)
        values = {"branch": "main", "commit": commit}
        return (await post(shop, "runs?if_running=replace", definition="build", input=values))["run_id"]

    run_ids = await asyncio.gather(*map(push, range(50)))
    await shop.runs.post(f"runs/{max(run_ids)}/steps/tested/send", value=True)

    assert [await shop.finish(each) for each in sorted(run_ids)] == ["cancelled"] * 49 + ["completed"]
    *replaced, last = [tuple(each[1:]) for each in shop.effects]
    assert last == ("begin", run_ids.index(max(run_ids)))
    assert replaced == [(word, commit) for _, commit in replaced[::2] for word in ("begin", "end")]


async def test_webhooks_before_during_and_after_the_childs_start_are_credited_once(shop):
    await shop.serve("1", PAYMENT)
    run_id = await shop.start(until_step="review", order_id="7")

    async def send(number, to=run_id, **route):
        await post(shop, f"runs/{to}/steps/news/send", value=number, key=f"evt_{number}", **route)

    def send_twice(numbers):
        return [send(number, child="paid") for number in numbers for _ in range(2)]

    await asyncio.gather(*send_twice(range(4)))
    await asyncio.gather(post(shop, f"runs/{run_id}/steps/review/approve"), *send_twice(range(2, 8)))
    await until(lambda: shop.effects)
    child_id = await shop.pool.fetchval("SELECT id FROM job_histories WHERE parent_id = $1", UUID(run_id))
    await asyncio.gather(*send_twice(range(6, 11)), *(send(number, child_id) for number in range(11)))
    await send(11, child="paid")

    assert await shop.finish(run_id) == "completed"
    assert sorted(number for _, number in shop.effects) == list(range(12))
    assert not (await shop.runs.get(run_id))["unread_values"]
