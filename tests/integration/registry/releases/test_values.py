"""Large values, and classes that are not plain data, across deployments."""

import pytest

from runlane.core.errors import Invalid
from runlane.registry.releases.model import declare, require_accepted
from runlane_sdk._transport.protocol import WorkflowSpec
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.deployments import Shop, change
from tests.support.registry.fake_workers import FakeWorker

pytestmark = pytest.mark.integration

SOURCE = """
class Line(BaseModel):
    text: str
    #line

class Order(BaseModel):
    lines: list[Line]

order = Workflow("order", Order)

@order.step
def copies(lines: list[Line]) -> list[Line]:
    return lines[::-1]

review = order.approval("review", needs=[copies], timeout="1h")

@order.for_each(copies, needs=[review])
def check(line: Line) -> None:
    note("check", len(line.text), sorted(line.model_dump()))

@order.step(needs=[check])
def file(given: Order) -> None:
    note("file", [len(each.text) for each in given.lines])
"""


async def test_open_run_with_large_values_is_judged_by_their_contents(shop: Shop) -> None:
    await shop.serve("1", SOURCE)
    run_id = await shop.start(until_step="review", lines=[{"text": "x" * 300_000}, {"text": "y"}])
    optional = change(SOURCE, ("#line", "note: str = ''"))

    assert {step for step, _ in await shop.check(change(SOURCE, ("#line", "note: str")))} == {"check", "file"}
    assert await shop.check(optional) == []
    await shop.replace("2", optional)
    await shop.approve(run_id)

    assert await shop.finish(run_id) == "completed"
    assert sorted(shop.effects) == [
        ["2", "check", 1, ["note", "text"]],
        ["2", "check", 300_000, ["note", "text"]],
        ["2", "file", [300_000, 1]],
    ]


@pytest.mark.slow
async def test_open_run_with_large_values_is_moved_to_the_current_release(shop: Shop) -> None:
    await shop.serve("1", SOURCE)
    run_id = await shop.start(until_step="review", lines=[{"text": "x" * 300_000}])
    await shop.replace("2", change(SOURCE, ("#line", "note: str = ''")))

    moved = (await shop.runs.post(f"runs/{run_id}/rerun", current_release=True))["run_id"]
    await shop.approve(moved)

    assert await shop.finish(moved) == "completed"
    assert shop.effects == [["2", "check", 300_000, ["note", "text"]], ["2", "file", [300_000]]]


def build_spec(timeout: str, *refusals: str, **step: str) -> WorkflowSpec:
    jobs = {"wait": {"run": "receive", "config": {"timeout": timeout}, **step}}
    return WorkflowSpec(definition={"name": "order", "jobs": jobs}, refusals=list(refusals))


async def test_workflow_with_a_refused_class_loads_only_if_it_is_already_deployed(
    api: ApiHarness, caller: Caller
) -> None:
    async def deploy(revision: str, spec: WorkflowSpec) -> None:
        async with api.pool.acquire() as conn, conn.transaction():
            await FakeWorker(revision, "shop", revision, ["shop"], [spec]).renew(conn)

    with pytest.raises(Invalid, match=r"cannot be registered\. Item is not plain data"):
        await deploy("new", build_spec("1h", "Item is not plain data."))
    await deploy("1", build_spec("1h"))
    await deploy("2", build_spec("1h", "Item is not plain data.", name="Wait for the payment."))
    with pytest.raises(Invalid, match="Item is not plain data"):
        await deploy("3", build_spec("2h", "Item is not plain data."))


async def test_check_names_a_refused_class(shop: Shop) -> None:
    with pytest.raises(AssertionError, match=r"Line\.token has exclude=True"):
        await shop.check(change(SOURCE, ("#line", "token: str = Field(exclude=True)")))


def test_workflow_of_another_workspace_is_not_judged() -> None:
    spec = build_spec("1h", "Item is not plain data.")

    require_accepted([spec], {}, {})
    assert declare("shop", [], spec) == declare("shop", [], build_spec("1h"))
