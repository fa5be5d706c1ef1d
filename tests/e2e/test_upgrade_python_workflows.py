"""Open runs of Python workflows continue after an upgrade from 0.2.0, with the same application code."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.versions import install_release, run_up

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

RELEASE_COMMIT = "a9a2468514244bddd49548d0a710935fceea7ac1"
APPLICATION = """
from decimal import Decimal
from pathlib import Path

from pydantic import BaseModel, model_validator
from runlane_sdk import Workflow

class Order(BaseModel):
    record: Path
    price: Decimal

    @model_validator(mode="after")
    def is_new(self):
        assert not self.record.exists()
        return self

shop = Workflow("shop", Order)

@shop.step(needs=[shop.wait("pause", "1s")])
def place(order: Order) -> list[Decimal]:
    order.record.touch()
    return [order.price, Decimal(1)]

@shop.undo(place)
def refund(order: Order) -> None:
    order.record.write_text(f"refunded {order.price}")

@shop.for_each(place, needs=[shop.approval("review", needs=[place])])
def double(price: Decimal) -> Decimal:
    return price * 2

@shop.step
def ship(record: Path, double: list[Decimal]) -> None:
    record.write_text(f"shipped {sum(double)}")
"""


@pytest.mark.timeout(600)
async def test_open_runs_finish_although_they_have_outdated_their_validator(tmp_path: Path) -> None:
    install_release(tmp_path / "release", "0.2.0", RELEASE_COMMIT)
    (tmp_path / "shop.py").write_text(APPLICATION)
    settings = {"RUNLANE_WORK_APP_DIR": str(tmp_path), "RUNLANE_WORK_APPS": "shop"}
    runs = {}
    async with run_up(tmp_path / "state", str(tmp_path / "release/bin/python"), **settings) as old:
        assert await old.pool.fetchval("SELECT version_num FROM alembic_version") == "unanswered_jobs"
        for verb in ("approve", "refuse"):
            order = {"record": str(tmp_path / verb), "price": "12.50"}
            runs[verb] = (await old.post("/runs", definition="shop", input=order))["run_id"]
            await old.wait_for_run(runs[verb], "awaits approval")

    async with run_up(tmp_path / "state", sys.executable, **settings) as new:
        releases: Any = await asyncio.to_thread(new.api.get, "/v1/releases")
        assert [each["open_runs"] for each in releases["items"]] == [0, 2]
        for verb, status in (("approve", "completed"), ("refuse", "failed")):
            await new.post(f"/runs/{runs[verb]}/steps/review/{verb}")
            await new.wait_for_run(runs[verb], status)
        order = {"record": str(tmp_path / "new"), "price": "1"}
        started = await new.post("/runs", definition="shop", input=order)
        await new.wait_for_run(started["run_id"], "awaits approval")

    assert [(tmp_path / verb).read_text() for verb in runs] == ["shipped 27.00", "refunded 12.50"]
