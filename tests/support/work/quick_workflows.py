"""Two workflows of sequential steps that do nothing. They differ only in their length."""

from typing import Any

from pydantic import BaseModel

from runlane_sdk import Workflow


class Order(BaseModel):
    number: int = 0


def build_chain(name: str, length: int) -> Workflow[Order]:
    workflow = Workflow(name, Order, workspace="*")
    previous: list[Any] = []
    for index in range(length):

        async def step(number: int) -> int:
            return number

        step.__name__ = step.__qualname__ = f"step_{index}"
        previous = [workflow.step(step, needs=previous)]
    return workflow


short = build_chain("short", 2)
long = build_chain("long", 14)
