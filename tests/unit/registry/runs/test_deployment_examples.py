"""Small examples of the changes that are rare among the random deployments."""

from collections.abc import Iterator

import pytest

from tests.support.registry.deployment_engines import InlineEngine
from tests.support.registry.deployments import change

ORDER = """
class Line(BaseModel):
    count: int = 1

class Order(BaseModel):
    line: Line
    note: str = ""
    #order

flow = Workflow("flow", Order)

@flow.step
def quote(order: Order, fee: int = 1) -> None:
    record("quote", to_jsonable_python(locals()))

@flow.undo(quote)
def withdraw() -> None:
    record("withdraw", to_jsonable_python(locals()))
"""


@pytest.fixture
def engine() -> Iterator[InlineEngine]:
    with InlineEngine.open() as opened:
        yield opened


async def deploy(engine: InlineEngine, number: int, *changes: tuple[str, str]) -> list[str]:
    """Return the steps that the check names."""
    return sorted(step for _, step in await engine.deploy(number, {"flow": change(ORDER, *changes)}))


async def test_nested_field_that_was_left_out_keeps_the_default_of_its_run(engine: InlineEngine) -> None:
    await deploy(engine, 1)
    run_id = await engine.start("flow", {"line": {}})

    assert await deploy(engine, 2, ("count: int = 1", "count: int = 2")) == []
    assert await engine.settle(run_id, "quote")
    assert engine.list_calls(run_id)[-1][2]["order"]["line"] == {"count": 1}


@pytest.mark.parametrize(("note", "named"), [("fragile", ["quote", "withdraw"]), ("", [])])
async def test_new_parameter_does_not_take_the_default_of_a_renamed_field_that_was_set(
    engine: InlineEngine, note: str, named: list[str]
) -> None:
    await deploy(engine, 1)
    await engine.start("flow", {"line": {}, "note": note})

    assert await deploy(engine, 2, ("note:", "remark:"), ("withdraw()", "withdraw(remark: str)")) == named


@pytest.mark.parametrize("parameter", ["order: Order", "fee: int"])
async def test_earlier_release_needs_no_parameter_for_data_that_it_knows(
    engine: InlineEngine, parameter: str
) -> None:
    await deploy(engine, 1)
    await deploy(engine, 2, ("withdraw()", f"withdraw({parameter})"))
    await engine.start("flow", {"line": {}})

    assert await engine.roll_back(1) == set()


async def test_new_parameter_of_a_compensation_gets_the_option_that_its_step_had(
    engine: InlineEngine,
) -> None:
    await deploy(engine, 1)
    run_id = await engine.start("flow", {"line": {}})
    await engine.settle(run_id, "quote")

    assert await deploy(
        engine, 2, ("fee: int = 1", "fee: float = 1"), ("withdraw()", "withdraw(fee: float)")
    ) == ["withdraw"]
    assert (
        await deploy(engine, 3, ("fee: int = 1", "fee: int = 2"), ("withdraw()", "withdraw(fee: int)")) == []
    )
    assert await engine.settle(run_id, "withdraw")
    assert engine.list_calls(run_id)[-1] == (3, "withdraw", {"fee": 1})


async def test_compensation_that_takes_one_field_waits_if_its_step_got_another_default(
    engine: InlineEngine,
) -> None:
    await deploy(engine, 1)
    run_id = await engine.start("flow", {"line": {}})
    await deploy(engine, 2, ("#order", "tip: int = 0"))
    await engine.settle(run_id, "quote")

    assert await deploy(engine, 3, ("#order", "tip: int = 5"), ("withdraw()", "withdraw(tip: int)")) == [
        "withdraw"
    ]


async def test_fixed_default_of_a_factory_survives_a_deployment_and_a_rollback(engine: InlineEngine) -> None:
    await deploy(engine, 1)
    run_id = await engine.start("flow", {"line": {}})
    tags = ("#order", "tags: list[str] = Field(default_factory=lambda: ['new'])")

    assert await deploy(engine, 2, tags, ("fee: int", "tags: list[str], fee: int")) == []
    assert await engine.settle(run_id, "quote")
    assert engine.list_calls(run_id)[-1][2]["tags"] == ["new"]

    await engine.start("flow", {"line": {}, "tags": ["new"]})
    tagged = await engine.start("flow", {"line": {}, "tags": ["urgent"]})
    assert await engine.roll_back(1) == {(tagged, "quote")}
