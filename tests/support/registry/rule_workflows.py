"""Workflows whose values are recursive unions, with and without a discriminator."""

from typing import Annotated, Literal

from pydantic import BaseModel, Field

from runlane_sdk import Workflow
from runlane_sdk._values.json_limits import MAX_DEPTH


class Leaf(BaseModel):
    value: int
    type: Literal["leaf"] = "leaf"


class Branch(BaseModel):
    left: Rule
    right: Rule


class And(Branch):
    type: Literal["and"] = "and"


class Or(Branch):
    type: Literal["or"] = "or"


class Xor(Branch):
    type: Literal["xor"] = "xor"


type Rule = Annotated[Leaf | And | Or | Xor, Field(discriminator="type")]


class Policy(BaseModel):
    rule: Rule


def nest(levels: int, value: object = 1) -> dict[str, object]:
    """Return the JSON of a `Policy` with so many levels of objects."""
    rule = {"type": "leaf", "value": value}
    for _ in range(levels - 2):
        rule = {"left": rule, "right": {"type": "leaf", "value": 0}, "type": "xor"}
    return {"rule": rule}


def measure(rule):
    return 1 if isinstance(rule, Leaf) else 1 + measure(rule.left)


judge = Workflow("judge", Policy)
relay = Workflow("relay")
amendment = relay.receive("amendment", Policy, timeout="1h")


@judge.step
def depth(policy: Policy) -> int:
    return 1 + measure(policy.rule)


@relay.step
def hand_on(amendment: Policy) -> None:
    judge.follow_up(amendment)


DEEPEST = nest(MAX_DEPTH)
