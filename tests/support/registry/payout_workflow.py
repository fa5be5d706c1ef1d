"""A workflow whose validator changes the field that its limit goes by."""

from typing import Annotated

from pydantic import AfterValidator, BaseModel

from runlane_sdk import Workflow


class Payout(BaseModel):
    account: Annotated[str, AfterValidator(str.lower)]


payout = Workflow("payout", Payout, concurrency=1, per="account")


@payout.step
def prepare(account: str) -> str:
    return account


checked = payout.approval("checked", "Pay it out?", needs=[prepare])
