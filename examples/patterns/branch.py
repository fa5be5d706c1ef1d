from pydantic import BaseModel

from runlane_sdk import Skip, Workflow

LIMIT = 100


class Claim(BaseModel):
    amount: int


workflow = Workflow("branch", Claim)


@workflow.step
def small(amount: int) -> None:
    if amount > LIMIT:
        raise Skip(f"{amount} is over the limit.")


@workflow.step
def large(amount: int) -> None:
    if amount <= LIMIT:
        raise Skip(f"{amount} is within the limit.")


review = workflow.approval("review", "Pay this refund?", needs=[large])


@workflow.step(any_of=[small, review])
def refund(amount: int) -> str:
    return f"Refunded {amount}"
