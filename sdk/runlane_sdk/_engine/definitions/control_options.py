"""The options of the steps `wait`, `receive`, `retest`, `approval` and `child`."""

from datetime import timedelta
from typing import Annotated, Any, Final
from uuid import UUID

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo, field_validator

from runlane_sdk._engine.step_graph import WorkflowTool
from runlane_sdk._values.durations import parse_duration
from runlane_sdk._values.json_schemas import check_schema
from runlane_sdk._values.validation import StrictModel

DEFAULT_TIMEOUT: Final = timedelta(days=7)
DEFAULT_CONCURRENCY: Final = 20
MAX_CONCURRENCY: Final = 200
DEFAULT_RETEST_TIMEOUT: Final = timedelta(days=1)
DEFAULT_FINDING: Final = "$input.vulnerability_id"

_Duration = Annotated[timedelta, BeforeValidator(parse_duration)]


def _check_schema(schema: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
    """The context of the validation is the parser's `Environment`, if there is one."""
    return schema if info.context and info.context.trusts_schemas else check_schema(schema)


JsonSchema = Annotated[dict[str, Any], AfterValidator(_check_schema)]


class WaitOptions(StrictModel):
    until: str | None = Field(None, max_length=100)
    """`$input.NAME`, or a step above whose result is the time."""
    duration: _Duration | None = Field(None, validate_default=True)

    @field_validator("duration")
    @classmethod
    def _require_one(cls, duration: timedelta | None, info: ValidationInfo) -> timedelta | None:
        if (duration is None) == (info.data.get("until") is None):
            raise ValueError("Exactly one of `duration` and `until` is required")
        return duration


class ReceiveOptions(StrictModel):
    until: str | None = Field(None, max_length=100)
    """As for a wait. It replaces `timeout`."""
    timeout: _Duration = DEFAULT_TIMEOUT
    value_schema: JsonSchema = Field({}, alias="schema")
    optional: bool = False
    """Whether the step completes with None, instead of failing, if no value comes in time."""


class RetestOptions(StrictModel):
    finding: str = Field(DEFAULT_FINDING, max_length=100)
    """`$input.NAME`, or a step above whose result is the finding's ID."""
    timeout: _Duration = DEFAULT_RETEST_TIMEOUT


class ApprovalOptions(StrictModel):
    timeout: _Duration = DEFAULT_TIMEOUT
    message: str = Field("", max_length=1_000)
    """The question for the approver."""
    prevent_self_approval: bool = False
    """Whether those who started the run, or supplied its input or overrides, are barred from approving."""


class ChildOptions(StrictModel):
    workflow: str = Field(min_length=1, max_length=100)
    """The name of the definition to run."""
    input: str | None = Field(None, max_length=100)
    """`$input`, `$input.NAME` or a step above. With `for_each`, each child gets its element instead."""
    is_typed: bool = False
    """Set by the SDK if the input was written as the class that the child takes. See `PassedInput`."""
    result: str | None = Field(None, max_length=64)
    """The child's step whose result becomes that of the job."""
    concurrency: int = Field(DEFAULT_CONCURRENCY, ge=1, le=MAX_CONCURRENCY)
    """How many of the step's children are open at once."""
    timeout: _Duration | None = None
    """How long each child may take, including all its repetitions."""
    keep_completed: bool = False
    """Says that a child which has completed is meant to stay if the parent fails, although it is a saga."""


def parse_finding_id(value: object, source: str) -> UUID:
    """Return the ID that a `retest` step has read from `source`, or raise `ValueError`."""
    try:
        return UUID(str(value))
    except ValueError:
        raise ValueError(f"Cannot retest {value!r:.64}. Put a finding's ID in {source}.") from None


CONTROL_OPTIONS: Final[dict[str, type[StrictModel]]] = {
    WorkflowTool.WAIT: WaitOptions,
    WorkflowTool.RECEIVE: ReceiveOptions,
    WorkflowTool.RETEST: RetestOptions,
    WorkflowTool.APPROVAL: ApprovalOptions,
    WorkflowTool.CHILD: ChildOptions,
}
