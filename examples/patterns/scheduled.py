from datetime import timedelta
from typing import Literal

from pydantic import BaseModel

from runlane_sdk import Workflow, current_step


class Market(BaseModel):
    region: Literal["eu", "us"] = "eu"


workflow = Workflow("scheduled", Market, cron="0 6 * * *")


@workflow.step
def report(region: str) -> str:
    # A late start or a rerun still reports on the same day.
    scheduled_at = current_step().scheduled_at
    day = f"{scheduled_at - timedelta(days=1):%Y-%m-%d}" if scheduled_at else "today"
    return f"Sales in {region} for {day}"
