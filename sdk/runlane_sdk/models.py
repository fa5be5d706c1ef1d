"""Models of the API's responses. The most used fields are typed, and others are kept as extra attributes."""

from datetime import datetime
from typing import Any
from uuid import UUID

from pydantic import AliasChoices, BaseModel, ConfigDict, Field

from runlane_sdk.errors import InvalidInput
from runlane_sdk.untyped import remove_tags


class Resource(BaseModel):
    model_config = ConfigDict(extra="allow", frozen=True, defer_build=True)


class WorkItemSummary(Resource):
    id: UUID
    kind: str
    status: str  # pending, runnable, running, done, failed or cancelled
    reason: str | None


class WorkItem(WorkItemSummary):
    attempt: int
    attempts: int
    snoozes: int = 0
    snoozed_until: datetime | None = None
    payload: Any
    result: Any
    usage: Any
    progress: Any
    last_error: str | None
    warning: str | None
    blocked_by: list[WorkItemSummary]


class RunStep(Resource):
    step_id: str
    status: str  # waiting, running, completed, failed, skipped or cancelled
    display_status: str | None = None
    """A finer `status`, such as `retrying` or `undone`. It is None in a test without a server."""
    status_text: str = ""
    """What it is doing, why and until when, for people. It is empty in a test without a server."""
    waits_until: datetime | None = None
    """The time of the next attempt, or the end of a wait."""
    condition: str = "success"
    """Its `if`, or `undo`."""
    for_each: str | None = None
    result: Any = None
    """The return value of a task that ran once, a received value, or the decision on an approval."""


class Run(Resource):
    id: UUID
    name: str
    status: str  # accepted, running, completed, failed or cancelled
    status_text: str = ""
    """What it is doing, why and until when, for people. It is empty in a test without a server."""
    current_step: str | None = None
    """The step that needs attention most."""
    key: str | None = None
    release: str | None = None
    """The application's release whose workflow it runs, such as `shop@1.4`."""
    input_summary: str | None = None
    """In a list of runs, the start of its input as one line."""
    owed_undos: list[str] = []
    """The undo steps that a person has yet to run or settle."""
    held_undos: list[str] = []
    """The owed undos that did not run because the run had passed a pivot."""
    unknown_pivots: list[str] = []
    """The pivots that may or may not have taken effect."""
    cancellation: str | None = None
    """`pending` while started tasks decide a cancellation or timeout, and `too_late` if the run went on."""
    parent_id: UUID | None = None
    """For a child workflow, the run that started it."""
    chain_id: UUID | None = None
    """If its workflow repeats, the first run of its chain."""
    iteration: int = 1
    """Its number within the chain, from 1."""
    previous_id: UUID | None = None
    next_id: UUID | None = None
    """The runs before and after it in the chain."""
    unread_values: dict[str, int] = {}
    """By `receive` step, how many values were sent to the chain and have not been received."""
    created_at: datetime
    closed_at: datetime | None
    thinned_at: datetime | None = None
    """When retention deleted its steps, input and results."""
    steps: list[RunStep] = []
    """Empty in a list of runs."""
    summary: dict[str, Any] | None = None
    """Once it has ended, the causes of a failure and the gaps of a scan."""

    @property
    def causes(self) -> list[str]:
        """A sentence for each reason why it failed or was cancelled."""
        return [cause["text"] for cause in self.summary["causes"]] if self.summary else []

    @property
    def statuses(self) -> dict[str, str]:
        """The status of each step, by its id."""
        return {step.step_id: step.status for step in self.steps}

    def get_step(self, step_id: str) -> RunStep:
        """Return a step, or raise `InvalidInput` (`step.not_found`, or `step.pruned` after retention)."""
        for step in self.steps:
            if step.step_id == step_id:
                return step
        if self.thinned_at:
            detail = f"Run {self.id} is {self.status}. Its steps and results are past their retention period."
            raise InvalidInput(detail, code="step.pruned")
        detail = f"Run {self.id} has no step {step_id!r}. Its version has: {', '.join(self.statuses)}."
        raise InvalidInput(detail, code="step.not_found")

    @property
    def results(self) -> dict[str, Any]:
        """The `result` of each completed step, by its id."""
        return {step.step_id: remove_tags(step.result) for step in self.steps if step.status == "completed"}


class Host(Resource):
    """A host in the inventory. The API's other fields are extra attributes.

    Attributes:
        id: Its id in the API.
        value: Its name or IP address.
        addresses: The IP addresses that it resolves to.
        tags: Its tags, by which a `Scope` can select it.
    """

    id: UUID
    value: str
    addresses: list[str]
    tags: list[str]


class Service(Resource):
    """A port of a host. What is not known is None. The API's other fields are extra attributes.

    Attributes:
        id: Its id in the API.
        host: The host's name or address.
        address: The IP address at which it answered.
        port: The port's number.
        protocol: `tcp` or `udp`.
        service: What it speaks, such as `ssh`.
        product: Its software, whose version is in `version`.
        url: For a web service, its address. `title` is that page's title.
    """

    id: UUID
    host: str
    address: str | None
    port: int
    protocol: str
    service: str | None
    product: str | None
    version: str | None
    url: str | None
    title: str | None


class Finding(Resource):
    """A weakness that a check has found. The API's other fields are extra attributes.

    Attributes:
        id: Its id in the API.
        check_id: The check, such as `exposed-env`.
        name: Its title for people.
        severity: `info`, `low`, `medium`, `high` or `critical`.
        status: Such as `open` or `resolved`.
        host: Where it was found, with `port` and `url` if they apply.
        cve: The ids of its CVEs.
        evidence: What the check saw.
        remediation: How to fix it.
        first_seen: When it was first reported. `last_seen` is the latest time.
    """

    id: UUID
    check_id: str
    name: str
    severity: str
    status: str
    host: str
    port: int | None = None
    cve: list[str] = []
    url: str | None
    evidence: str | None
    remediation: str | None
    first_seen: datetime
    last_seen: datetime


class EventPayload(Resource):
    """The argument of a task with `on=`. `runlane_sdk.events` has a subclass for each event type."""

    event_id: UUID
    event_type: str
    occurred_at: datetime


class Event(Resource):
    id: UUID = Field(validation_alias=AliasChoices("id", "event_id"))
    sequence: int
    type: str
    subject: str
    time: datetime = Field(validation_alias=AliasChoices("time", "occurred_at"))
    data: dict[str, Any]
