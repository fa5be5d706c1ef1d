"""A subscription lives through several deployments, and every new run executes the current release."""

from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import UUID

import pytest

from tests.support.registry.deployments import Shop, change
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SUBSCRIPTION = Path(__file__).parents[4] / "examples/composition/subscription.py"
CHARGE = "    return charge_card(plan.customer"
FIELDS = {"coupon": ("str | None", None), "seats": ("int", 1), "tags": ("list[str]", ["new"])}
PERIOD = timedelta(seconds=4)

_OPEN_RUN = "SELECT iteration FROM job_histories WHERE chain_id = $1 AND closed_at IS NULL"


@pytest.mark.ci
async def test_subscription_gains_a_field_in_three_deployments_and_bills_each_period_once(shop: Shop) -> None:
    source = change(
        SUBSCRIPTION.read_text(),
        (CHARGE, f"    note(plan.model_dump(mode='json'), current_step().idempotency_key)\n{CHARGE}"),
        ("    declines: int = 0\n", "    declines: int = 0\n    #plan\n"),
    )
    await shop.serve("1", source)
    due = datetime.now(UTC)
    plan = {"customer": "ada", "due": due.isoformat(), "period": f"PT{PERIOD.seconds}S", "periods": 1_000}
    run_id = await shop.start("subscription", "", **plan)

    async def until_billed_by(version: int) -> None:
        await until(lambda: any(each[0] == str(version) for each in shop.effects))

    for version, (name, (annotation, default)) in enumerate(FIELDS.items(), 2):
        await until_billed_by(version - 1)
        source = change(source, ("#plan", f"{name}: {annotation} = {default!r}\n    #plan"))
        assert await shop.check(source) == []
        await shop.replace(str(version), source)
    await until_billed_by(4)
    await shop.runs.post(f"runs/{run_id}/steps/cancel/send", value={"reason": "Moving"}, key="cancel")
    await shop.runs.harness.until(f"SELECT NOT EXISTS ({_OPEN_RUN})", UUID(run_id))

    bills = shop.effects
    for number, (version, billed, _) in enumerate(bills):
        assert (billed["paid_periods"], datetime.fromisoformat(billed["due"])) == (
            number,
            due + number * PERIOD,
        )
        added = {name: default for name, (_, default) in list(FIELDS.items())[: int(version) - 1]}
        assert {name: billed[name] for name in FIELDS if name in billed} == added
    assert len({key for _, _, key in bills}) == len(bills)
    runs = await shop.pool.fetch("SELECT status FROM job_histories WHERE chain_id = $1", UUID(run_id))
    assert [each["status"] for each in runs] == ["completed"] * (len(bills) + 1)
    assert await shop.pool.fetchval("SELECT max(failures) FROM work_items") == 0


GREETING = """
greeting = Workflow("greeting")

@greeting.step
def greet() -> None:
    note("greet")

order = Workflow("order")
review = order.approval("review")

@order.step(needs=[review])
def charge() -> None:
    note("charge")
"""
RUNS = 200


async def test_all_new_runs_execute_the_current_release_while_both_workers_run(shop: Shop) -> None:
    async def count_versions() -> Counter[str]:
        before = len(shop.effects)
        run_ids = [await shop.start("greeting") for _ in range(RUNS)]
        assert [await shop.finish(each) for each in run_ids] == ["completed"] * RUNS
        return Counter(version for version, _ in shop.effects[before:])

    async def finish_order(run_id: str) -> list[str]:
        await shop.approve(run_id)
        assert await shop.finish(run_id) == "completed"
        return shop.effects[-1]

    await shop.serve("1", GREETING)
    old_order = await shop.start(until_step="review")
    await shop.serve("2", change(GREETING, ("charge", "bill")))
    new_order = await shop.start(until_step="review")

    assert await count_versions() == {"2": RUNS}
    assert await finish_order(old_order) == ["1", "charge"]

    assert await shop.roll_back("1") == [("bill", None)]
    assert await count_versions() == {"1": RUNS}
    assert await finish_order(new_order) == ["2", "bill"]
