"""What keeps a rerun from doing work twice, or from reading results that are gone."""

from pathlib import Path
from typing import Any

import pytest

from runlane.maintenance.model import Retention
from runlane.maintenance.retention import build_prune_rules, prune_rows
from tests.support.api_harness import assert_problem
from tests.support.databases import Database
from tests.support.old_rows import FORGET_MARKS, convert_old_rows
from tests.support.registry.applications import register_application
from tests.support.registry.examples import serving
from tests.support.registry.manual_runs import Flow, expire_runs
from tests.support.registry.task_steps import echo
from tests.support.waiting import until

pytestmark = pytest.mark.integration

CHARGE = {"run": "task:steps.charge", "config": {"cents": 500}}
AGE = "UPDATE job_histories SET closed_at = closed_at - interval '200 days' WHERE id = $1"


async def start_order(flow: Flow, *, reuse: bool | None, **steps: Any) -> str:
    definition = {"name": "order", "key": "order/7", "reuse": reuse, "jobs": {"charge": CHARGE} | steps}
    flow.id = str((await flow.runs.post("runs?reuse=false", definition=definition))["run_id"])
    return flow.id


@pytest.mark.parametrize(("reuse", "code"), [(True, "run.superseded"), (None, "run.has_newer")])
async def test_order_that_a_later_run_has_completed_is_not_charged_again(
    flow: Flow, reuse: bool | None, code: str
) -> None:
    first = await start_order(flow, reuse=reuse)
    await flow.crash()
    await flow.advance()
    second = await start_order(flow, reuse=reuse)
    await flow.complete()
    await flow.advance()
    flow.id = first

    operation = await flow.runs.post("run-operations", action="rerun_failed", filter={"workflow": "order"})

    skipped = await flow.runs.caller.http.get(f"/v1/run-operations/{operation['id']}/skipped")
    assert [(each["code"], second in each["detail"]) for each in skipped.json()["items"]] == [(code, True)]
    assert_problem(await flow.post("rerun", failed=True), 409, code)
    assert (await flow.post("rerun", failed=True, confirmed=True)).is_success == (not reuse)


async def test_owed_undo_runs_beside_a_newer_run_without_taking_its_key(flow: Flow) -> None:
    refund = echo() | {"undoes": "charge"}
    first = await start_order(flow, reuse=True, refund=refund)
    await flow.crash()
    await flow.advance()
    second = await start_order(flow, reuse=True, refund=refund)
    await flow.advance()
    flow.id = first

    await flow.rerun(from_step="refund")

    owing = (await flow.runs.caller.http.get("/v1/runs?owes_undo=true")).json()["items"]
    assert [(run["id"], run["key"]) for run in owing] == [(flow.id, None)]
    await flow.complete()
    assert await flow.state() == ("failed", [])
    assert second in str(assert_problem(await flow.post("rerun", failed=True), 409, "run.key_taken"))
    older, flow.id = flow.id, second
    await flow.advance()
    flow.id = older
    assert second in str(assert_problem(await flow.post("rerun", failed=True), 409, "run.superseded"))


@pytest.mark.parametrize("is_from_0_2_0", [False, True])
async def test_completed_run_has_one_line_of_reruns(
    flow: Flow, database: Database, is_from_0_2_0: bool
) -> None:
    await flow.start(charge=CHARGE)
    await flow.complete()
    first = flow.id
    await flow.rerun(from_step="charge")
    if is_from_0_2_0:
        await flow.runs.api.pool.execute(f"{FORGET_MARKS}, successor_id = NULL")
        await convert_old_rows(database)
    flow.id = first

    assert_problem(await flow.post("rerun", from_step="charge"), 409, "run.has_successor")


async def fail_to_bill(flow: Flow) -> None:
    bill = echo("price") | {"arguments": {"value": "price"}}
    await flow.start([100, 500], price=echo() | {"for_each": "list"}, bill=bill)
    await flow.complete(result=300)
    await flow.crash()
    await flow.advance()


async def test_results_and_items_expire_with_the_last_rerun(flow: Flow) -> None:
    async def sweep() -> list[int]:
        rule = next(each for each in build_prune_rules(Retention()) if each.table == "work_items")
        async with flow.runs.api.pool.acquire() as conn, conn.transaction():
            await conn.execute("UPDATE work_items SET ended_at = ended_at - interval '200 days'")
            await expire_runs(conn, days=180)
            await prune_rows(conn, rule, 100)
            return [await conn.fetchval(f"SELECT count(*) FROM {table}") for table in ("jobs", "work_items")]  # noqa: S608

    await fail_to_bill(flow)
    assert await sweep() == [4, 4]
    await flow.runs.api.pool.execute(AGE, flow.id)
    await flow.rerun(failed=True)
    await flow.crash()
    await flow.advance()
    assert await sweep() == [5, 5]
    await flow.rerun(failed=True)
    (bill,) = await flow.complete()
    assert await flow.arguments(bill) == {"value": [300, 300]}
    await flow.advance()

    await flow.runs.api.pool.execute("UPDATE job_histories SET closed_at = closed_at - interval '200 days'")

    assert await sweep() == [0, 0]
    assert_problem(await flow.post("rerun"), 409, "run.pruned")


@pytest.mark.parametrize("is_rerun_open", [False, True])
async def test_jobs_that_an_earlier_version_has_deleted_are_not_read_as_empty(
    flow: Flow, database: Database, is_rerun_open: bool
) -> None:
    await fail_to_bill(flow)
    await flow.runs.api.pool.execute(FORGET_MARKS)
    if is_rerun_open:
        await flow.rerun(failed=True)

    await flow.runs.api.pool.execute("DELETE FROM jobs WHERE spec ->> 'element' = '500'")
    await convert_old_rows(database)

    if is_rerun_open:
        with pytest.raises(Exception, match="past their retention period"):
            await flow.arguments(*await flow.claim())
    else:
        assert_problem(await flow.post("rerun", failed=True), 409, "run.pruned")
    assert_problem(
        await flow.runs.caller.http.get(f"/v1/runs/{flow.id}/steps/price/results"), 409, "step.pruned"
    )


SHOP = """
from pydantic import BaseModel
from runlane_sdk import PermanentError, Workflow

class Order(BaseModel):
    customer: str

shop = Workflow("shop", Order)

@shop.step
def charge(currency: str = "{currency}") -> int:
    return 500

@shop.undo(charge)
def refund(result: int, currency: str{added}) -> str:
    {body}

@shop.step
def ship(charge: int) -> None:
    raise PermanentError("Sold out.")
"""


def write_project(folder: Path, source: str) -> None:
    folder.mkdir()
    (folder / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    (folder / "shop.py").write_text(source)


async def deploy(flow: Flow, folder: Path, source: str) -> Any:
    write_project(folder, source)
    return serving(flow.runs.harness, await register_application(flow, "shop", folder))


async def has_failed(flow: Flow) -> bool:
    return (await flow.state())[0] == "failed"


async def test_corrected_undo_with_more_parameters_pays_the_debt(flow: Flow, tmp_path: Path) -> None:
    broken = SHOP.format(currency="EUR", added="", body="raise PermanentError('Whose card?')")
    async with await deploy(flow, tmp_path / "old", broken):
        flow.id = (await flow.runs.post("runs", definition="shop", input={"customer": "ada"}))["run_id"]
        await until(lambda: has_failed(flow))
    body = "return f'{result} {currency} to {customer}: {note}'"
    fixed = SHOP.format(currency="USD", added=", customer: str, note: str = 'Sorry'", body=body)

    async with await deploy(flow, tmp_path / "new", fixed):
        await flow.rerun(from_step="refund")
        await until(lambda: has_failed(flow))

    assert await flow.state() == ("failed", [])
    assert (await flow.runs.results(flow.id))["refund"] == "500 EUR to ada: Sorry"


RECEIPTS = """
from pydantic import BaseModel
from runlane_sdk import PermanentError, Workflow

class Receipt(BaseModel):
    {unit}: int = 0

shop = Workflow("shop")

@shop.step
def charge() -> Receipt:
    return Receipt({unit}=5)

@shop.undo(charge)
def refund(result: Receipt) -> int:
    {body}

@shop.step
def ship(charge: Receipt) -> None:
    raise PermanentError("Sold out.")
"""


@pytest.mark.ci
async def test_corrected_undo_does_not_read_an_old_result_as_zero(flow: Flow, tmp_path: Path) -> None:
    broken = RECEIPTS.format(unit="euros", body="raise PermanentError('Whose card?')")
    async with await deploy(flow, tmp_path / "old", broken):
        flow.id = (await flow.runs.post("runs", definition="shop"))["run_id"]
        await until(lambda: has_failed(flow))

    async with await deploy(
        flow, tmp_path / "new", RECEIPTS.format(unit="cents", body="return result.cents")
    ):
        await flow.rerun(from_step="refund")
        await until(lambda: has_failed(flow))

    assert await flow.state() == ("failed", ["refund"])
