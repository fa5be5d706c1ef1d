"""Open runs and waiting tasks go on with a new version of the code if their data fits it, and else wait."""

from typing import Any
from uuid import UUID

import pytest

from tests.support.api_harness import assert_problem
from tests.support.registry.deployments import Shop, change
from tests.support.waiting import until

pytestmark = pytest.mark.integration

ORDER = """
class Order(BaseModel):
    customer: str
    amount: int
    #order

class Quote(BaseModel):
    total: int
    #quote

order = Workflow("order", Order)

@order.step
def quote(order: Order) -> Quote:
    return Quote(total=order.amount)

@order.undo(quote)
def withdraw(result: Quote) -> None:
    note("withdraw", result.model_dump())

review = order.approval("review", needs=[quote])

@order.step(needs=[review])
def charge(order: Order, quote: Quote, fee: int = 1) -> None:
    note("charge", order.model_dump(), quote.model_dump(), fee)
"""
ADA: dict[str, Any] = {"customer": "ada", "amount": 5}


async def test_optional_fields_reach_open_runs_and_their_compensations(shop: Shop) -> None:
    await shop.serve("1", ORDER)
    approved = await shop.start(until_step="review", **ADA)
    cancelled = await shop.start(until_step="review", **ADA)
    new = change(
        ORDER,
        ("#order", "coupon: str | None = None"),
        ("#quote", "tags: list[str] = Field(default_factory=lambda: ['new'])"),
        ("fee: int = 1", "customer: str = '', fee: int = 2, rush: bool = False"),
        (", fee)", ", fee, customer, rush)"),
    )

    assert await shop.check(new) == []
    await shop.replace("2", new)
    await shop.approve(approved)
    assert await shop.finish(approved) == "completed"
    await shop.runs.post(f"runs/{cancelled}/cancel")
    assert await shop.finish(cancelled) == "cancelled"

    quote = {"total": 5, "tags": ["new"]}
    assert shop.effects == [
        ["2", "charge", ADA | {"coupon": None}, quote, 1, "ada", False],
        ["2", "withdraw", quote],
    ]
    detail = (await shop.runs.caller.http.get(f"/v1/runs/{approved}/steps/charge")).json()
    assert [each["release"] for each in detail["selected"]["call"]["attempts"]] == ["shop@2"]


@pytest.mark.core
async def test_check_names_what_would_be_lost_and_the_step_waits_for_code_that_fits(shop: Shop) -> None:
    await shop.serve("1", ORDER)
    run_id = await shop.start(until_step="review", **ADA)
    retyped = change(ORDER, ("total: int", "total: Decimal"))

    assert await shop.check(retyped) == [("charge", "quote.total"), ("withdraw", "quote.total")]
    assert await shop.check(change(ORDER, ("fee: int", "tip: int"))) == [("charge", "fee")]
    await shop.replace("2", retyped)
    await shop.approve(run_id)
    assert "`quote.total` was stored as int, but is now Decimal" in await shop.until_refused(run_id, "2")

    await shop.serve("1")
    assert await shop.finish(run_id) == "completed"
    assert shop.effects == [["1", "charge", ADA, {"total": 5}, 1]]


async def test_step_waits_for_a_stricter_constraint_that_no_schema_shows(shop: Shop) -> None:
    old = change(ORDER, ("amount: int", "amount: Decimal"), ("total: int", "total: Decimal"))
    await shop.serve("1", old)
    run_id = await shop.start(until_step="review", customer="ada", amount="1.25")

    await shop.replace("2", change(old, ("total: Decimal", "total: Decimal = Field(decimal_places=1)")))
    await shop.approve(run_id)

    assert "decimal place" in await shop.until_refused(run_id, "2")
    await shop.serve("1")
    assert await shop.finish(run_id) == "completed"


async def test_alias_renames_a_field_and_new_validators_leave_approved_values_alone(shop: Shop) -> None:
    await shop.serve(
        "1", change(ORDER, ("#quote", "note: str = ''\n    tax: int = 0"), ("total=", "note='hi', total="))
    )
    run_id = await shop.start(until_step="review", **ADA)
    doubling = "\n    @field_validator({!r})\n    @classmethod\n    def double(cls, value): return 2 * value"
    new = change(
        ORDER,
        ("#order", doubling.format("amount")),
        ("#quote", "remark: str = Field('', alias='note')\n    tax: int = 0" + doubling.format("total")),
    )

    await shop.replace("2", new)
    await shop.approve(run_id)

    assert await shop.finish(run_id) == "completed"
    assert shop.effects == [["2", "charge", ADA, {"total": 5, "remark": "hi", "tax": 0}, 1]]


async def test_earlier_release_does_not_drop_what_a_later_one_has_written(shop: Shop) -> None:
    held = change(
        ORDER, ("@order.step\ndef quote", "go = order.approval('go')\n@order.step(needs=[go])\ndef quote")
    )
    await shop.serve("1", held)
    plain, taxed = [await shop.start(until_step="go", customer="ada", amount=each) for each in (0, 5)]
    await shop.replace("2", change(held, ("#quote", "tax: int = 0"), ("total=", "tax=order.amount, total=")))
    for run_id in (plain, taxed):
        await shop.approve(run_id, "go")
        await shop.runs.until_started(run_id, "review")

    await shop.stop()
    assert await shop.roll_back("1") == [("charge", "quote.tax"), ("withdraw", "quote.tax")]
    await shop.serve("1")
    for run_id in (plain, taxed):
        await shop.approve(run_id)

    assert await shop.finish(plain) == "completed"
    assert "`quote.tax` has a value" in await shop.until_refused(taxed, "1")
    assert [each[3] for each in shop.effects] == [{"total": 0}]


async def test_compensation_gets_the_defaults_that_its_step_was_given(shop: Shop) -> None:
    source = """
order = Workflow("order")
go = order.approval("go")

@order.step(needs=[go])
def charge(fee: int = 1) -> None: ...

@order.undo(charge)
def refund() -> None:
    note(locals())

review = order.approval("review", needs=[charge])
"""
    await shop.serve("1", source)
    run_id = await shop.start(until_step="go")
    second = change(source, ("= 1", "= 2, tip: int = 10"), ("refund()", "refund(fee: int, tip: int)"))
    await shop.replace("2", second)
    await shop.approve(run_id, "go")
    await shop.runs.until_started(run_id, "review")

    assert await shop.check(change(second, ("= 10", "= 20"))) == [("refund", "tip")]
    await shop.runs.post(f"runs/{run_id}/cancel")

    assert await shop.finish(run_id) == "cancelled"
    assert shop.effects == [["2", {"fee": 1, "tip": 10}]]


async def test_model_that_no_annotation_names_loses_no_field(shop: Shop) -> None:
    untyped = change(
        ORDER, (" -> Quote", ""), (": Quote", ""), ("#quote", "tax: int = 0"), ("total=", "tax=1, total=")
    )
    await shop.serve("1", untyped)
    run_id = await shop.start(until_step="review", **ADA)

    await shop.replace("2", change(untyped, ("tax: int = 0", "pass")))
    await shop.approve(run_id)

    assert "has in another version" in await shop.until_refused(run_id, "2")


async def test_current_release_runs_all_that_it_can(shop: Shop) -> None:
    quick = """
quick = Workflow("quick")
@quick.step
def say() -> None:
    note("say")
"""
    await shop.serve("1", ORDER + quick)
    old_run = await shop.start(until_step="review", **ADA)
    await shop.serve("2", change(ORDER, ("def charge", "def bill")) + quick)

    async def list_versions() -> set[str]:
        before = len(shop.effects)
        for run_id in [await shop.start("quick") for _ in range(8)]:
            await shop.finish(run_id)
        return {each[0] for each in shop.effects[before:]}

    async def list_needs() -> list[bool | None]:
        releases = (await shop.runs.caller.http.get("/v1/releases")).json()["items"]
        return [each["is_needed"] for each in releases]

    assert await list_versions() == {"2"}
    assert await list_needs() == [None, True]
    await shop.approve(old_run)
    assert await shop.finish(old_run) == "completed"
    assert await list_needs() == [None, False]

    await shop.roll_back("1")
    assert await list_versions() == {"1"}

    await shop.stop("1")
    waiting = await shop.start("quick")
    await until(lambda: shop.pool.fetchval("SELECT true FROM work_items WHERE label = 'run/' || $1", waiting))
    assert "leave it to the current release" in (await shop.runs.get(waiting))["status_text"]
    await shop.serve("1")
    assert await shop.finish(waiting) == "completed"
    assert shop.effects[-1] == ["1", "say"]


async def test_replaced_worker_serves_a_queue_until_the_current_release_has_had_a_worker_for_it(
    shop: Shop,
) -> None:
    source = """
mail = Workflow("mail")
@mail.step(queue="mail")
def send() -> None:
    note("send")
@task(queue="general")
def tidy() -> None: ...
"""
    await shop.serve("1", source)
    await shop.serve("2", source, queues=["general"])
    await shop.finish(await shop.start("mail"))
    releases = (await shop.runs.caller.http.get("/v1/releases")).json()["items"]
    assert releases[1]["needed_for"] == "The current release has had no worker for the queue mail yet."

    await shop.serve("2", queues=["mail"])
    await shop.finish(await shop.start("mail"))

    assert shop.effects == [["1", "send"], ["2", "send"]]
    releases = (await shop.runs.caller.http.get("/v1/releases")).json()["items"]
    assert releases[1]["is_needed"] is False  # The second worker has not displaced the first one's queue.


LOOP = """
class Plan(BaseModel):
    model_config = ConfigDict(extra="forbid")
    period: int = 1
    #plan

class Tick(BaseModel):
    coupon: str = ""
    #tick

order = Workflow("order", Plan)
tick = order.receive("tick", Tick)

@order.repeat
def renew(plan: Plan, tick: Tick) -> Plan | None:
    note(plan.model_dump())
    changes = {"coupon": tick.coupon} if tick.coupon else {}
    return plan.model_copy(update={"period": plan.period + 1, **changes})
"""


async def test_loop_survives_a_deployment_and_a_rollback_unless_the_removed_field_was_set(shop: Shop) -> None:
    async def send_tick(**value: object) -> None:
        count = len(shop.effects)
        await shop.runs.post(f"runs/{run_id}/steps/tick/send", value=value, key=str(count))
        await until(lambda: shop.pool.fetchval("SELECT count(*) = $1 FROM job_histories", count + 2))

    await shop.serve("1", LOOP)
    run_id = await shop.start()
    await shop.replace(
        "2", change(LOOP, ("#plan", "coupon: str | None = None"), ("#tick", "via: str = 'web'"))
    )
    await send_tick(via="app")

    assert await shop.roll_back("1") == [("renew", "tick.via")]  # A sender could still set it.
    await shop.stop()
    await shop.serve("1")
    await send_tick(via="web")
    await shop.roll_back("2")
    await shop.serve("2")
    await send_tick(coupon="FREE")

    assert [each[1] for each in shop.effects] == [
        {"period": 1, "coupon": None},
        {"period": 2},
        {"period": 3, "coupon": None},
    ]
    assert ("renew", "input.coupon") in await shop.roll_back("1")


FAMILY = """
class Card(BaseModel):
    number: int
    #card

class Receipt(BaseModel):
    number: int
    #receipt

payment = Workflow("payment", Card)

@payment.step
def pay(card: Card) -> Receipt:
    note("pay", card.model_dump())
    return Receipt(number=card.number)

order = Workflow("order")
review = order.approval("review")

@order.step(needs=[review])
def cards() -> list[Card]:
    return [Card(number=1)]

paid = order.children("paid", payment, cards, result=pay)

@order.for_each(paid)
def file(receipt: Receipt) -> None:
    note("file", receipt.model_dump())
"""


async def test_children_and_fan_outs_take_the_new_types(shop: Shop) -> None:
    await shop.serve("1", FAMILY)
    run_id = await shop.start(until_step="review")
    assert await shop.check(change(FAMILY, ("def pay", "def debit"), ("=pay", "=debit"))) == [("paid", None)]
    new = change(
        FAMILY, ("#card", "pin: int = 0"), ("#receipt", "tip: int = 0"), ("number=1", "number=1, pin=7")
    )

    assert await shop.check(new) == []
    await shop.replace("2", new)
    await shop.approve(run_id)

    assert await shop.finish(run_id) == "completed"
    assert shop.effects == [["2", "pay", {"number": 1, "pin": 7}], ["2", "file", {"number": 1, "tip": 0}]]


async def test_child_keeps_its_result_type_for_a_step_that_only_the_parents_release_has(shop: Shop) -> None:
    await shop.serve("1", FAMILY)
    await shop.start(until_step="review")
    renamed = change(FAMILY, ("def file", "def archive"))
    retyped = change(renamed, ("number: int\n    #receipt", "number: str"))

    assert await shop.check(renamed) == [("file", None)]
    assert await shop.check(retyped) == [("file", None), ("paid", "paid.number")]


async def test_waiting_calls_of_tasks_follow_the_same_rule(shop: Shop) -> None:
    source = """
@task
def mail(to: str, copies: int) -> None: note("mail", to)
@task
def bill(amount: int) -> None: note("bill", amount)
"""
    await shop.serve("1", source)
    await shop.stop()
    calls = [
        {"kind": "shop.mail", "payload": {"to": "ada", "copies": 2}},
        {"kind": "shop.bill", "payload": {"amount": 5}},
    ]
    mail, bill = (UUID(each["id"]) for each in (await shop.runs.post("work-items", items=calls))["items"])
    new = change(source, (", copies: int", ""), ("amount: int", "amount: Decimal"))

    assert await shop.check(new) == [(None, "amount")]
    await shop.serve("2", new)

    await until(lambda: shop.pool.fetchval("SELECT status = 'done' FROM work_items WHERE id = $1", mail))
    await until(lambda: shop.pool.fetchval("SELECT refused_by FROM work_items WHERE id = $1", bill))
    assert shop.effects == [["2", "mail", "ada"]]


async def test_check_covers_dependent_calls_and_tasks_in_saved_definitions(shop: Shop) -> None:
    source = """
@task
def mail(to: str) -> None: ...
"""
    await shop.serve("1", source)
    await shop.stop()
    call = {"kind": "shop.mail", "payload": {"to": "ada"}}
    await shop.runs.post("work-items", items=[call, call | {"after": [0]}])
    jobs = {
        "go": {"run": "approval"},
        "send": {"run": "task:shop.mail", "needs": ["go"], "config": {"to": "bob"}},
    }
    await shop.runs.post("runs", definition={"name": "notice", "jobs": jobs})
    code: dict[str, Any] = {"application": "shop", "modules": ["shop"], "workflows": [], "tasks": {}}

    removed = await shop.runs.post("releases/check", **code)
    elsewhere = await shop.runs.post("releases/check", **code | {"modules": ["billing"]})
    retyped = await shop.list_stranded(change(source, ("to: str", "to: int")))
    misnamed = code | {"application": "store", "tasks": {"shop.mail": {}}}

    assert (removed["runs"], removed["tasks"], removed["total"]) == (1, 2, 3)
    assert (elsewhere["total"], elsewhere["unchecked"]) == (0, ["shop.mail"])
    assert [(each["step_id"], each["release"]) for each in retyped] == [
        ("send", None),
        *[(None, "shop@1")] * 2,
    ]
    refused = await shop.runs.caller.http.post("/v1/releases/check", json=misnamed)
    assert_problem(refused, 409, "release.other_application")
