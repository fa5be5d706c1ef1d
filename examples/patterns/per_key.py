from pydantic import BaseModel

from runlane_sdk import Workflow


class Payment(BaseModel):
    account: str
    cents: int


workflow = Workflow("per_key", Payment, on="emitted:payment.received", key="account", timeout="5m")


@workflow.step
def book(account: str, cents: int) -> str:
    return f"Booked {cents} for {account}"
