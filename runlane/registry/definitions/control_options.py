"""The options of the steps `wait` and `approval`."""

import re
from datetime import timedelta
from typing import Annotated, Final

from pydantic import BeforeValidator, Field

from runlane.core.validation import StrictModel
from runlane.registry.lifecycle.step_graph import WorkflowTool

MAX_DURATION: Final = timedelta(days=365)
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def parse_duration(value: object) -> timedelta:
    """Parse a text such as `10m`, or raise `ValueError`."""
    match = re.fullmatch(r"([0-9]{1,8})([smhd])", str(value))
    duration = timedelta(seconds=int(match[1]) * _SECONDS[match[2]]) if match else None
    if not duration or duration > MAX_DURATION:
        raise ValueError(f"{value!r:.64} is not a duration from 1s to 365d. Write it like 30s, 10m, 2h or 7d")
    return duration


_Duration = Annotated[timedelta, BeforeValidator(parse_duration)]


class WaitOptions(StrictModel):
    duration: _Duration


class ApprovalOptions(StrictModel):
    timeout: _Duration = timedelta(days=7)
    message: str = Field("", max_length=1_000)
    """The question for the approver."""
    prevent_self_approval: bool = False
    """Whether those who started the run, or supplied its input or overrides, are barred from approving."""


CONTROL_OPTIONS: Final[dict[str, type[StrictModel]]] = {
    WorkflowTool.WAIT: WaitOptions,
    WorkflowTool.APPROVAL: ApprovalOptions,
}
