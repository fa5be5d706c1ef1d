"""Request and response models for schedules."""

from datetime import date, datetime
from typing import Annotated, Final
from uuid import UUID

from pydantic import Field, PlainValidator, StringConstraints

from api.dependencies import PageQuery
from api.runs.schemas import ByChange, Exclusions, MaxAgeDays, NewRun, RunKey, RunOptions, RunRate, RunTimeout
from api.schemas import (
    DefinitionRef,
    JsonObject,
    Printable,
    ReasonRequest,
    RequestModel,
    ResponseModel,
    ScheduleInput,
    ScopeField,
    ScopeParams,
    StepOptions,
    Timestamp,
)
from runlane.core.schedule_spec import (
    DEFAULT_CATCH_UP_S,
    DEFAULT_JITTER_S,
    MAX_CATCH_UP_S,
    MAX_EVERY_S,
    MAX_JITTER_S,
    MIN_CATCH_UP_S,
    MIN_EVERY_S,
    Overlap,
)
from runlane.registry.lifecycle.states import Priority
from runlane_sdk.scope import Scope

ScheduleName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, strip_whitespace=True)]


Cron = Annotated[
    Printable,
    StringConstraints(max_length=200),
    Field(
        description="A five-field cron expression, or a shorthand such as `@daily`.",
        examples=["30 2 * * 1-5"],
    ),
]
EverySeconds = Annotated[int, Field(ge=MIN_EVERY_S, le=MAX_EVERY_S, description="The interval in seconds.")]
ZoneName = Annotated[
    Printable,
    StringConstraints(max_length=64),
    Field(description="The time zone of the cron expression.", examples=["Europe/Berlin"]),
]
JitterSeconds = Annotated[int, Field(ge=0, le=MAX_JITTER_S, description="Maximum random delay in seconds.")]
CatchUpSeconds = Annotated[
    int,
    Field(
        ge=MIN_CATCH_UP_S,
        le=MAX_CATCH_UP_S,
        description="Maximum delay, in seconds, for starting a run missed during an outage.",
    ),
]

_RUN_FIELDS: Final = set(NewRun.model_fields) - {"name", "urls"}
"""The fields of the run template. All others except `name` define the timing."""


class ScheduleQuery(ScopeParams, PageQuery):
    """Filters for listing schedules."""


class NewSchedule(RunOptions):
    """A request to create a schedule. Set exactly one of `cron` and `every_s`."""

    name: ScheduleName
    changed: ByChange = True
    scope: ScopeField
    input: ScheduleInput = Field(default_factory=dict)
    cron: Cron | None = None
    every_s: EverySeconds | None = None
    time_zone: ZoneName = "UTC"
    jitter_s: JitterSeconds = DEFAULT_JITTER_S
    overlap: Overlap = Field(
        default=Overlap.SKIP, description="What to do if the previous run is unfinished."
    )
    catch_up_s: CatchUpSeconds = DEFAULT_CATCH_UP_S
    ends_at: Timestamp | None = Field(default=None, description="The schedule does not fire after this time.")

    @property
    def run(self) -> dict[str, object]:
        """The settings for the runs that this schedule starts, in the form stored in the database."""
        return self.model_dump(mode="json", include=_RUN_FIELDS)

    @property
    def spec(self) -> dict[str, object]:
        """The schedule's timing, in the form stored in the database."""
        return self.model_dump(mode="json", exclude={"name", *_RUN_FIELDS})


class ScheduleUpdate(RequestModel):
    """A partial update of a schedule. Setting `cron` clears `every_s`, and vice versa."""

    name: ScheduleName | None = None
    definition: DefinitionRef | None = None
    scope: Scope | None = None
    config: StepOptions | None = None
    input: ScheduleInput | None = None
    key: RunKey | None = Field(default=None, description="Send null to remove the key.")
    timeout_s: RunTimeout | None = Field(default=None, description="Send null to remove the timeout.")
    priority: Priority | None = None
    exclude: Exclusions | None = None
    rate_per_s: RunRate | None = Field(default=None, description="Send null to remove the limit.")
    exact: bool | None = None
    changed: ByChange | None = None
    max_age_days: MaxAgeDays | None = None
    cron: Cron | None = None
    every_s: EverySeconds | None = None
    time_zone: ZoneName | None = None
    jitter_s: JitterSeconds | None = None
    overlap: Overlap | None = None
    catch_up_s: CatchUpSeconds | None = None
    ends_at: Timestamp | None = Field(default=None, description="Send null to remove the end time.")

    @property
    def run(self) -> dict[str, object]:
        """The fields of this update that configure the runs, such as `scope` and `priority`."""
        return {name: value for name, value in self._provided_fields().items() if name in _RUN_FIELDS}

    @property
    def spec(self) -> dict[str, object]:
        """The fields of this update that configure the timing, such as `cron` and `time_zone`."""
        fields = {
            name: value
            for name, value in self._provided_fields().items()
            if name not in {"name", *_RUN_FIELDS}
        }
        for one, other in (("cron", "every_s"), ("every_s", "cron")):
            if one in fields:
                fields.setdefault(other, None)
        return fields

    def _provided_fields(self) -> dict[str, object]:
        fields = self.model_dump(mode="json", exclude_unset=True)
        removable = ("ends_at", "rate_per_s", "key", "timeout_s")
        return {name: value for name, value in fields.items() if value is not None or name in removable}


class ScheduleSpec(ResponseModel):
    """The timing of a schedule."""

    cron: str | None
    every_s: int | None
    time_zone: str
    jitter_s: int
    overlap: Overlap
    catch_up_s: int
    ends_at: datetime | None


class ScheduledRun(ResponseModel):
    """The settings of the runs that a schedule starts."""

    definition: str | JsonObject
    scope: Scope
    config: dict[str, dict[str, object]]
    input: dict[str, object] = Field(default_factory=dict)
    key: str | None = None
    timeout_s: int | None = None
    priority: Priority
    exclude: list[str] = Field(default_factory=list)
    rate_per_s: int | None = None
    exact: bool = False
    changed: bool = False
    max_age_days: int | None = None


class Schedule(ResponseModel):
    """A schedule that starts a run repeatedly."""

    id: UUID
    name: str
    spec: ScheduleSpec
    run: ScheduledRun
    version: int = Field(description="Incremented on every change, and also sent as the `ETag`.")
    created_by: str | None
    created_at: datetime
    paused_at: datetime | None
    deleted_at: datetime | None
    next_firings: list[datetime] = Field(description="Upcoming times without jitter; empty while paused.")


class PausedSchedule(Schedule):
    """The result of pausing a schedule."""

    continues: str = Field(description="The work that this pause does not stop, in words.")


def _parse_bound(value: object) -> object:
    """Keep a time at midnight from being read as a whole day."""
    if not isinstance(value, str):
        raise ValueError("Use a date such as 2027-01-31, or a time such as 2027-01-31T02:00:00Z")  # noqa: TRY004
    return date.fromisoformat(value) if len(value) <= len("YYYY-MM-DD") else datetime.fromisoformat(value)


_Bound = Annotated[datetime | date, PlainValidator(_parse_bound, json_schema_input_type=str)]


class BackfillRange(ReasonRequest):
    """A range of times, including both ends. A date stands for a whole day in the schedule's time zone."""

    start: _Bound
    end: _Bound


class BackfillCancelled(ResponseModel):
    """The result of cancelling a backfill."""

    skipped: int = Field(description="The number of times that were still waiting.")
