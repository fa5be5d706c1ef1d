"""A support agent with two tools. A refund needs a person's approval, and the model learns of a refusal."""

from pydantic import BaseModel

from runlane_sdk import Failure, Workflow, current_step


class Refund(BaseModel):
    order: str


class Move(BaseModel):
    """What the model wants next: to use its tools, or to answer."""

    lookups: list[str] = []
    refunds: list[Refund] = []
    answer: str | None = None


class Chat(BaseModel):
    order: str
    notes: list[str] = []


def ask_model(chat: Chat) -> Move:
    """Stands for a language model."""
    if not chat.notes:
        return Move(lookups=[chat.order])
    if len(chat.notes) == 1:
        return Move(refunds=[Refund(order=chat.order)])
    return Move(answer=f"About order {chat.order}: {chat.notes[-1]}")


refund = Workflow("refund", Refund)
allow = refund.approval("allow", "Refund this order?")


@refund.step(needs=[allow], pivot=True)
def pay(order: str) -> str:
    print(f"Refunding {order} with the key {current_step().idempotency_key}")
    return "It has been refunded."


agent = Workflow("agent", Chat)


@agent.step(max_attempts=5)
def think(chat: Chat) -> Move:
    return ask_model(chat)


@agent.step
def look_up(think: Move) -> list[str]:
    return [f"Order {order} arrived broken." for order in think.lookups]


@agent.step
def wanted(think: Move) -> list[Refund]:
    return think.refunds


# A refusal fails only the child. The tolerance lets the agent go on and read why.
refunds = agent.children("refunds", refund, wanted, result=pay, tolerance="100%")


@agent.repeat(burst=20)
def turn(chat: Chat, think: Move, look_up: list[str], refunds: list[str | Failure]) -> Chat | None:
    if think.answer:
        return None
    outcomes = [each.message if isinstance(each, Failure) else each for each in refunds]
    return Chat(order=chat.order, notes=[*chat.notes, *look_up, *outcomes])
