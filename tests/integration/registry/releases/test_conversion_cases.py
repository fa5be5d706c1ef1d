"""Drawn changes of a type, in each place that stores a value. The check must name the runs that get stuck."""

from dataclasses import dataclass
from random import Random
from uuid import UUID

import pytest

from tests.support.registry.deployments import Shop
from tests.support.registry.seeds import list_seeds
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

IMPORTS = """
from datetime import UTC, datetime
from typing import Annotated, Literal
from pydantic import AnyUrl, AwareDatetime, NaiveDatetime, PastDate, StrictInt
Cents = Annotated[Decimal, Field(decimal_places=2)]
Short = Annotated[Decimal, Field(max_digits=3)]
State = StrEnum("State", {"OPEN": "open"})
"""


@dataclass(frozen=True)
class Change:
    old: str
    stored: object
    new: str
    converted: str
    """An expression of `x`, the stored JSON."""
    result: str | None
    """What a step gets from the conversion, or None if the new type can read the value as it is."""


NOON = "2026-05-01T12:00:00"
CHANGES = [
    Change("datetime", NOON, "AwareDatetime", "x + 'Z'", f"{NOON}Z"),
    Change("datetime", f"{NOON}Z", "AwareDatetime", "1 / 0", None),
    Change("datetime", f"{NOON}Z", "NaiveDatetime", "x.removesuffix('Z')", NOON),
    Change("date", "2999-01-01", "PastDate", "'2000-01-01'", "2000-01-01"),
    Change("Decimal", "1.234", "Cents", "round(Decimal(x), 2)", "1.23"),
    Change("Decimal", "1.25", "Cents", "1 / 0", None),
    Change("Decimal", "1234", "Short", "999", "999"),
    Change("int", 7, "StrictInt", "1 / 0", None),
    Change("int", 1250, "Decimal", "Decimal(x) / 100", "12.5"),
    Change("AnyUrl", "https://shop.test/a", "str", "x", "https://shop.test/a"),
    Change("Literal['open']", "open", "State", "x", "open"),
]

# Each run stops at `gate` until the new code is deployed. `{convert}` takes the source of the value.
PLACES = {
    "result": """
{n} = Workflow("{n}")
gate = {n}.receive("gate", bool)
@{n}.step
def make() -> V{n}: return V{n}(x={stored})
@{n}.step(needs=[gate])
def use(make: V{n}) -> None: saw("{n}", make)
convert{n}({n}, make)
""",
    "input": """
{n} = Workflow("{n}", V{n})
gate = {n}.receive("gate", bool)
@{n}.step
def make() -> None: ...
@{n}.step(needs=[gate])
def use(given: V{n}) -> None: saw("{n}", given)
convert{n}({n}, V{n})
""",
    "elements": """
{n} = Workflow("{n}")
gate = {n}.receive("gate", bool)
@{n}.step
def make() -> list[V{n}]: return [V{n}(x={stored})] * 2
@{n}.for_each(make, needs=[gate])
def use(each: V{n}) -> None: saw("{n}", each)
convert{n}({n}, make, is_list=True)
""",
    "fan_out": """
{n} = Workflow("{n}")
gate = {n}.receive("gate", bool)
@{n}.step
def numbers() -> list[int]: return [1, 2]
@{n}.for_each(numbers)
def make(number: int) -> V{n}: return V{n}(x={stored})
@{n}.step(needs=[gate])
def use(make: list[V{n}]) -> None:
    for each in make: saw("{n}", each)
convert{n}({n}, make)
""",
    "child_input": """
inner{n} = Workflow("inner{n}", V{n})
@inner{n}.step
def use(given: V{n}) -> None: saw("{n}", given)
{n} = Workflow("{n}")
gate = {n}.receive("gate", bool)
@{n}.step
def make() -> V{n}: return V{n}(x={stored})
{n}.child("inner", inner{n}, make, needs=[gate])
convert{n}(inner{n}, V{n})
""",
    "child_result": """
inner{n} = Workflow("inner{n}")
@inner{n}.step
def write() -> V{n}: return V{n}(x={stored})
{n} = Workflow("{n}")
gate = {n}.receive("gate", bool)
make = {n}.child("make", inner{n}, result=write)
@{n}.step(needs=[gate])
def use(make: V{n}) -> None: saw("{n}", make)
convert{n}(inner{n}, write)
""",
    "next_input": """
class I{n}(BaseModel):
    value: V{n} | None = None
{n} = Workflow("{n}", I{n})
gate = {n}.receive("gate", bool)
@{n}.repeat
def make(given: I{n}) -> I{n} | None:
    if given.value:
        return saw("{n}", given.value)
    return I{n}(value=V{n}(x={stored}))
convert{n}({n}, I{n}, field="value")
""",
    "queued_signals": """
class I{n}(BaseModel):
    turn: int = 0
{n} = Workflow("{n}", I{n})
gate = {n}.receive("gate", bool)
news = {n}.receive("news", V{n})
@{n}.step
def make() -> None: ...
@{n}.repeat(needs=[gate])
def use(turn: int, news: V{n}) -> I{n} | None:
    saw("{n}", news)
    return None if turn else I{n}(turn=1)
convert{n}({n}, news)
""",
    "compensation": """
{n} = Workflow("{n}")
gate = {n}.receive("gate", bool)
@{n}.step
def make() -> V{n}: return V{n}(x={stored})
@{n}.undo(make)
def use(result: V{n}) -> None: saw("{n}", result)
@{n}.step(needs=[gate, make])
def crash() -> None: raise PermanentError("Sold out")
convert{n}({n}, make)
""",
}
READS = {"elements": 2, "fan_out": 2, "queued_signals": 2}
MODEL = """
class V{n}(BaseModel):
    x: {type}

def convert{n}(workflow, source, is_list=False, field=None):
    def read(stored):
        x = stored["x"]
        return V{n}(x={converted})
    def read_whole(stored):
        if field:
            return {{field: stored[field] and read(stored[field])}}
        return list(map(read, stored)) if is_list else read(stored)
    if {converts}:
        workflow.convert(source)(read_whole)
"""
SAW = "def saw(name, value): note(name, value.model_dump(mode='json')['x'])\n"

_STATES = """
WITH RECURSIVE family AS (
  SELECT id AS root, id FROM job_histories WHERE id = ANY ($1)
  UNION SELECT root, h.id FROM family JOIN job_histories h ON family.id IN (h.parent_id, h.previous_id))
SELECT root, bool_and(closed_at IS NOT NULL) AS has_ended, bool_or(
    blocked_reasons @> '[{"code": "next_run"}]' OR EXISTS (
      SELECT FROM jobs j JOIN work_items w ON w.id = j.work_item_id
      WHERE j.run_id = h.id AND w.status = 'runnable' AND 'shop@' || $2 = ANY (w.refused_by))) AS is_waiting
FROM family JOIN job_histories h USING (id) GROUP BY root
"""


@dataclass
class Case:
    name: str
    place: str
    change: Change
    converts: bool
    run_id: str = ""

    def write(self, *, is_new: bool, converts: bool) -> str:
        change = self.change
        model = MODEL.format(
            n=self.name,
            type=change.new if is_new else change.old,
            converted=change.converted,
            converts=converts,
        )
        return model + PLACES[self.place].format(n=self.name, stored=repr(change.stored))

    def __repr__(self) -> str:
        return f"{self.name} ({self.place}, {self.change.old} to {self.change.new}, converts={self.converts})"


def write(cases, *, is_new=True, converts=lambda case: False):
    return IMPORTS + SAW + "".join(case.write(is_new=is_new, converts=converts(case)) for case in cases)


async def park(shop: Shop, case: Case) -> None:
    values = {"x": case.change.stored}
    case.run_id = await shop.start(case.name, "", **(values if case.place == "input" else {}))
    for key in "ab" if case.place == "queued_signals" else "":
        await shop.runs.post(f"runs/{case.run_id}/steps/news/send", value=values, key=key)
    await shop.runs.harness.until(
        "SELECT status = 'completed' FROM run_steps WHERE run_id = $1 AND step_id = 'make'", UUID(case.run_id)
    )


async def settle(shop: Shop, cases: list[Case], version: str) -> set[str]:
    """Wait until each run has ended or waits for other code, and return those that wait."""
    run_ids = [UUID(case.run_id) for case in cases]

    async def is_settled() -> bool:
        return all(
            row["has_ended"] or row["is_waiting"] for row in await shop.pool.fetch(_STATES, run_ids, version)
        )

    await until(is_settled)
    rows = await shop.pool.fetch(_STATES, run_ids, version)
    return {str(row["root"]) for row in rows if not row["has_ended"]}


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=() if seed else pytest.mark.ci) for seed in list_seeds("CONVERSION_CASES", 8)],
)
async def test_check_names_the_runs_that_get_stuck_and_a_conversion_frees_them(shop: Shop, seed: int) -> None:
    random = Random(seed)
    cases = [
        Case(f"w{number}", place, random.choice(CHANGES), converts=random.random() < 0.3)
        for number, place in enumerate(list(PLACES) * 3)
    ]
    await shop.serve("1", write(cases, is_new=False))
    for case in cases:
        await park(shop, case)
    await shop.stop()

    def read(case: Case) -> list[tuple[str, object]]:
        return [(version, value) for version, name, value in shop.effects if name == case.name]

    def has_read_all(case: Case) -> bool:
        return len(read(case)) == READS.get(case.place, 1)

    second = write(cases, converts=lambda case: case.converts)
    named = {each["run_id"] for each in await shop.list_stranded(second)}
    third = write(cases, converts=lambda _: True)
    assert await shop.list_stranded(third) == []
    assert await shop.pool.fetchval("SELECT count(*) FROM conversions") == 0

    await shop.serve("2", second)
    for case in cases:
        for key in "ab" if case.place in ("queued_signals", "next_input") else "a":
            await shop.runs.post(f"runs/{case.run_id}/steps/gate/send", value=True, key=key)
    waiting = await settle(shop, cases, "2")

    assert [case for case in cases if case.run_id in named] == [
        case for case in cases if not has_read_all(case)
    ]
    assert [case for case in cases if case.run_id in named] == [
        case for case in cases if case.run_id in waiting
    ]
    assert not [case for case in cases if case.run_id in named and (case.converts or not case.change.result)]
    assert named

    is_rollback = seed % 2
    await shop.stop()
    if is_rollback:
        assert await shop.roll_back("1") == []
    await shop.serve("1" if is_rollback else "3", None if is_rollback else third)
    assert await settle(shop, cases, "1" if is_rollback else "3") == set()

    for case in cases:
        assert has_read_all(case), case
        for version, value in read(case):
            is_original = version == "1" or not case.change.result
            assert value == (case.change.stored if is_original else case.change.result), case
