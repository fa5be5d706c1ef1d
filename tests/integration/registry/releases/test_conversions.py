"""An application's conversion lets runs go on after a type has changed."""

import runpy
from decimal import Decimal
from uuid import UUID

import pytest

from lanes.tasks.triggers import start_triggered
from runlane_sdk import Client, RunHandle
from tests.support.api_harness import served
from tests.support.registry.deployments import Shop, change
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ORDER = """
class Quote(BaseModel):
    cents: int

order = Workflow("order")

@order.step
def quote() -> Quote:
    return Quote(cents=1250)

review = order.approval("review", needs=[quote])
gate = order.receive("gate", str)

@order.step(needs=[review], max_attempts=2, backoff="1s")
def charge(quote: Quote, gate: str) -> None:
    note("charge", quote.model_dump(mode="json"), current_step().idempotency_key)
"""
IN_EUROS = (
    change(ORDER, ("cents: int", "total: Decimal"), ("cents=1250", "total='12.50'"))
    + """
@order.convert(quote)
def read_cents(stored):
    return Quote(total=Decimal(stored["cents"]) / 100)
"""
)
_DECISIONS = "SELECT count(*) FROM jobs WHERE run_id = $1 AND step_id = 'review'"


async def open_gate(shop: Shop, run_id: str) -> None:
    await shop.runs.post(f"runs/{run_id}/steps/gate/send", value="go")


async def until_asked(shop: Shop, run_id: str, times: int) -> dict[str, object]:
    """Return the results that the approver sees."""

    async def is_asked() -> bool:
        await start_triggered(shop.pool)
        return await shop.pool.fetchval(_DECISIONS, UUID(run_id)) == times

    await until(is_asked)
    approval = (await shop.runs.caller.http.get(f"/v1/runs/{run_id}/steps/review/approval")).json()
    return {each["label"]: each["result"] for each in approval["results"]}


@pytest.mark.ci
async def test_changed_value_is_approved_again_and_a_corrected_function_replaces_it(shop: Shop) -> None:
    await shop.serve("1", ORDER)
    approved, refused = [await shop.start() for _ in range(2)]
    for run_id in (approved, refused):
        await shop.approve(run_id)
    await shop.replace("2", change(IN_EUROS, ("/ 100", "/ 10")))

    for run_id in (approved, refused):
        await open_gate(shop, run_id)
        seen = await until_asked(shop, run_id, 2)
        assert (seen["quote"], seen["quote (as converted by shop@2)"]) == ({"cents": 1250}, {"total": "125"})
    assert "snoozed" not in str([step["status_text"] for step in (await shop.runs.get(refused))["steps"]])
    await shop.runs.post(f"runs/{refused}/steps/review/refuse")
    assert await shop.finish(refused) == "failed"
    await shop.stop()
    await shop.approve(approved)
    await shop.serve("3", IN_EUROS)
    seen = await until_asked(shop, approved, 3)
    assert (seen["quote (as converted by shop@3)"], shop.effects) == ({"total": "12.5"}, [])
    await shop.approve(approved)

    assert await shop.finish(approved) == "completed"
    assert [each[:3] for each in shop.effects] == [["3", "charge", {"total": "12.5"}]]
    results = (await shop.runs.caller.http.get(f"/v1/runs/{approved}/steps/quote/results")).json()
    assert results["items"][0]["value"] == {"cents": 1250}


@pytest.mark.ci
async def test_reader_gets_the_value_that_the_steps_get(shop: Shop) -> None:
    first = change(ORDER, (", needs=[quote])", ")"), ("needs=[review], ", ""))
    first = change(first, ('review = order.approval("review")', ""))
    second = change(first, ("cents: int", "cents: Decimal\n    token: UUID"), ("1250", "1, token=uuid4()"))
    second += (
        'order.convert(quote)(lambda stored: Quote(cents=Decimal(stored["cents"]) / 100, token=uuid4()))'
    )
    await shop.serve("1", first)
    run_id = await shop.start()
    await until(lambda: shop.pool.fetchval("SELECT count(*) FROM jobs WHERE result IS NOT NULL"))
    await shop.replace("2", second)
    code = runpy.run_path(str(shop.write("reader", second) / "shop.py"))

    async with served(shop.runs.api.app) as url:
        with Client(url, shop.runs.caller.key) as client:
            run = RunHandle(UUID(run_id), client, "order")
            before = await (await run.aread()).aresult(code["quote"])
            await open_gate(shop, run_id)
            after = await run.aresult(code["quote"], timeout=30)

    assert (before.cents, after.model_dump(mode="json")) == (Decimal("12.5"), shop.effects[0][2])


async def test_conversion_that_changes_no_json_asks_nobody(shop: Shop) -> None:
    first = change(ORDER, ("cents: int", "cents: UUID"), ("1250", repr(str(UUID(int=7)))))
    await shop.serve("1", first)
    run_id = await shop.start()
    await shop.approve(run_id)
    second = change(first, ("cents: UUID", "cents: str"))
    assert await shop.check(second) == [("charge", "quote.cents")]

    await shop.replace("2", f"{second}\norder.convert(quote)(lambda stored: stored)")
    await open_gate(shop, run_id)

    assert await shop.finish(run_id) == "completed"
    assert await shop.pool.fetchval(_DECISIONS, UUID(run_id)) == 1


SAGA = """
class Order(BaseModel):
    order_id: str
    customer: str

order = Workflow("order", Order, key="order_id")
gate = order.receive("gate", str)

@order.step(needs=[gate], max_attempts=2, backoff="1s")
def charge(order: Order) -> None:
    note("charge", order.model_dump(mode="json"), current_step().idempotency_key)
    raise ConnectionError("The bank is down.")

@order.undo(charge)
def refund(order: Order, result: None) -> None:
    note("refund", order.model_dump(mode="json"), current_step().idempotency_key)
"""
WITH_TOKEN = (
    change(SAGA, ("customer: str", "buyer: str\n    token: UUID"))
    + """
@order.convert(Order)
def add_token(stored):
    return Order(order_id=stored["order_id"].upper(), buyer=stored["customer"], token=uuid4())
"""
)


@pytest.mark.ci
async def test_retries_compensations_and_reruns_see_one_output_and_a_rollback_the_original(
    shop: Shop,
) -> None:
    await shop.serve("1", SAGA)
    run_id = await shop.start(order_id="a7", customer="ada")
    (failure,) = {
        each["reason"] for each in await shop.list_stranded(change(WITH_TOKEN, ('["customer"]', '["x"]')))
    }
    assert "add_token has failed. KeyError: 'x'" in failure

    await shop.replace("2", WITH_TOKEN)
    await open_gate(shop, run_id)
    assert await shop.finish(run_id) == "failed"
    await shop.replace("3", change(WITH_TOKEN, ('stored["customer"]', "'eve'")))
    rerun_id = (await shop.runs.post(f"runs/{run_id}/rerun", failed=True))["run_id"]
    assert await shop.finish(rerun_id) == "failed"

    assert [each[:2] for each in shop.effects] == [
        [v, s] for v in "23" for s in ("charge", "charge", "refund")
    ]
    (converted,) = {tuple(each[2].values()) for each in shop.effects}
    assert converted[:2] == ("A7", "ada")
    rerun = await shop.runs.get(rerun_id)
    assert (rerun["key"], rerun["input"]) == ("order/a7", {"order_id": "a7", "customer": "ada"})

    await shop.stop()
    await shop.roll_back("1")
    await shop.serve("1")
    assert (
        await shop.finish((await shop.runs.post(f"runs/{rerun_id}/rerun", failed=True))["run_id"]) == "failed"
    )
    assert shop.effects[-1][:3] == ["1", "refund", {"order_id": "a7", "customer": "ada"}]


PARENT = """
class Quote(BaseModel):
    cents: int

payment = Workflow("payment", Quote)

@payment.step
def charge(quote: Quote) -> None:
    note("charge", quote.model_dump(mode="json"))

order = Workflow("order", Quote)
review = order.approval("review")
gate = order.receive("gate", str)
order.child("paid", payment, needs=[review, gate])
"""


@pytest.mark.ci
async def test_parents_approval_is_asked_again_for_its_childs_converted_input(shop: Shop) -> None:
    await shop.serve("1", PARENT)
    run_id = await shop.start(cents=1250)
    await shop.approve(run_id)
    converter = 'payment.convert(Quote)(lambda stored: Quote(total=Decimal(stored["cents"]) / 100))'
    await shop.replace("2", change(PARENT, ("cents: int", "total: Decimal")) + converter)

    await open_gate(shop, run_id)
    seen = await until_asked(shop, run_id, 2)
    assert (seen["input (as converted by shop@2)"], shop.effects) == ({"total": "12.5"}, [])
    await shop.approve(run_id)

    assert await shop.finish(run_id) == "completed"
    assert shop.effects == [["2", "charge", {"total": "12.5"}]]


LINES = """
order = Workflow("order")
gate = order.receive("gate", str)

@order.step
def lines() -> list[int]:
    return list(range(100_000, 100_003))

@order.for_each(lines, needs=[gate])
def pack(line: int) -> None:
    note(line)
"""


async def test_conversion_must_keep_the_elements_of_a_fan_out(shop: Shop) -> None:
    await shop.serve("1", LINES)
    run_id = await shop.start()
    await shop.runs.until_started(run_id, "gate")
    await until(lambda: shop.pool.fetchval("SELECT count(*) FROM jobs WHERE result IS NOT NULL"))
    source = change(LINES, ("list[int]", "list[str]"), ("line: int", "line: str"))

    (shorter,) = await shop.list_stranded(f"{source}order.convert(lines)(lambda stored: [str(stored[0])])")
    assert "one entry for each element" in shorter["reason"]
    await shop.replace("2", f"{source}order.convert(lines)(lambda stored: [f'#{{each}}' for each in stored])")
    await open_gate(shop, run_id)

    assert await shop.finish(run_id) == "completed"
    assert sorted(line for _, line in shop.effects) == ["#100000", "#100001", "#100002"]


@pytest.mark.ci
async def test_move_judges_only_the_results_that_it_keeps(shop: Shop) -> None:
    await shop.serve("1", ORDER)
    repeated, kept = [await shop.start(until_step="review") for _ in range(2)]
    await shop.replace("2", IN_EUROS.partition("@order.convert")[0])

    refusal = await shop.runs.caller.http.post(f"/v1/runs/{kept}/rerun", json={"current_release": True})
    assert refusal.json()["code"] == "run.no_fit"
    moved = [await shop.runs.post(f"runs/{repeated}/rerun", current_release=True, from_step="quote")]
    await shop.replace("3", IN_EUROS)
    moved.append(await shop.runs.post(f"runs/{kept}/rerun", current_release=True))

    for run_id in (each["run_id"] for each in moved):
        await open_gate(shop, run_id)
        await shop.approve(run_id)
    await until_asked(shop, moved[1]["run_id"], 2)
    await shop.approve(moved[1]["run_id"])
    assert [await shop.finish(each["run_id"]) for each in moved] == ["completed"] * 2
    assert sorted(each[2]["total"] for each in shop.effects) == ["12.5", "12.50"]


async def test_check_loads_no_values_of_unchanged_types(shop: Shop) -> None:
    await shop.serve("1", ORDER)
    await shop.start(until_step="review")
    marker = shop.write("candidate", "") / "runs.jsonl"

    assert await shop.check(change(ORDER, ('"charge"', '"bill"'))) == []
    assert not marker.exists()
    assert await shop.check(change(ORDER, ("cents: int", "cents: int = Field(strict=True)"))) == []
    assert marker.exists()
