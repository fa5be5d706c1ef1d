"""Models of the API's responses. The most used fields are typed, and others are kept as extra attributes."""

from datetime import datetime
from typing import Any
from uuid import UUID

from pydantic import AliasChoices, BaseModel, ConfigDict, Field

from runlane_sdk._values.large_values import LoadText, expand
from runlane_sdk._values.untyped import restore_untyped
from runlane_sdk.errors import InvalidInput


class Resource(BaseModel):
    model_config = ConfigDict(extra="allow", frozen=True, defer_build=True)


class WorkItemSummary(Resource):
    id: UUID
    kind: str
    status: str  # pending, runnable, running, done, failed or cancelled
    reason: str | None


class WorkItem(WorkItemSummary):
    """An enqueued task call, with its arguments (`payload`), status and result."""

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
    wait_reason: str | None = None
    """Set if the call only waits for a free slot. It names the setting to raise."""
    blocked_by: list[WorkItemSummary]


class RunStep(Resource):
    """The status and result of one step in a `Run`."""

    step_id: str
    status: str  # waiting, running, completed, failed, skipped or cancelled
    display_status: str | None = None
    """A finer `status`, such as `retrying` or `undone`. It is None in a test without a server."""
    status_text: str = ""
    """A human-readable explanation of the status. It is empty in a test without a server."""
    waits_until: datetime | None = None
    """The time of the next attempt, or the end of a wait."""
    condition: str = "success"
    """The step's `if` condition, or `undo` for a compensation."""
    for_each: str | None = None
    result: Any = None
    """The return value of a task that ran once, a received value, or the decision on an approval."""


class Run(Resource):
    """A snapshot of a workflow run or scan, as the API returns it."""

    id: UUID
    name: str
    status: str  # accepted, running, completed, failed or cancelled
    status_text: str = ""
    """A human-readable explanation of the status. It is empty in a test without a server."""
    current_step: str | None = None
    """The step that needs attention most."""
    key: str | None = None
    release: str | None = None
    """The application's release whose workflow it runs, such as `shop@1.4`."""
    input_summary: str | None = None
    """In a list of runs, the start of its input as one line."""
    owed_undos: list[str] = []
    """The pending compensations, which someone must run or resolve manually."""
    held_undos: list[str] = []
    """The compensations that are on hold because the run reached an irreversible step (pivot)."""
    unknown_pivots: list[str] = []
    """The pivots that may or may not have taken effect."""
    unsettled_child_id: UUID | None = None
    """A descendant with a pending compensation or an unknown pivot, which you resolve on that run."""
    cancellation: str | None = None
    """`pending` while a cancellation or timeout waits for running tasks; `too_late` if the run continued."""
    parent_id: UUID | None = None
    """For a child workflow, the run that started it."""
    chain_id: UUID | None = None
    """For a repeating workflow, the ID of the first run."""
    iteration: int = 1
    """For a repeating workflow, this run's number, starting at 1."""
    previous_id: UUID | None = None
    next_id: UUID | None = None
    """The runs before and after it in the chain."""
    unread_values: dict[str, int] = {}
    """For a repeating workflow, the number of queued signals for each `receive` step.

    Those that a parent keeps for a child count under `CHILD_STEP.RECEIVE_STEP`.
    """
    holds_key: bool = False
    """Whether it is a failed loop, behind which the signals for its key wait."""
    scheduled_at: datetime | None = None
    """The scheduled time that its steps see."""
    created_at: datetime
    closed_at: datetime | None
    thinned_at: datetime | None = None
    """When retention deleted its steps, input and results."""
    steps: list[RunStep] = []
    """Empty in a list of runs."""
    summary: dict[str, Any] | None = None
    """Once it has ended, the causes of a failure and the gaps of a scan."""
    _load: LoadText | None = None
    """Set by the client if its input or a result is large."""

    @property
    def input(self) -> dict[str, Any]:
        """Its input as JSON values, which a list of runs leaves out. This downloads the large fields."""
        values: dict[str, Any] = self._expand((self.model_extra or {}).get("input", {}))
        return values

    def _expand(self, stored: Any) -> Any:
        return expand(stored, self._load) if self._load else stored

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
        """The `result` of each completed step as JSON values, by its id. This downloads the large ones."""
        completed = [step for step in self.steps if step.status == "completed"]
        return {step.step_id: restore_untyped(self._expand(step.result)) for step in completed}


class Host(Resource):
    """A host in the inventory. The API's other fields are extra attributes.

    Attributes:
        id: The ID in the API.
        value: Its name or IP address.
        addresses: The IP addresses that it resolves to.
        tags: Its tags, by which a `Scope` can select it.
    """

    id: UUID
    value: str
    addresses: list[str]
    tags: list[str]


class Service(Resource):
    """A port of a host. Unknown values are None. The API's other fields are extra attributes.

    Attributes:
        id: The ID in the API.
        host: The host's name or address.
        address: The IP address at which it answered.
        port: The port's number.
        protocol: `tcp` or `udp`.
        service: The application protocol, such as `ssh`.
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
        id: The ID in the API.
        check_id: The check, such as `exposed-env`.
        name: A human-readable title.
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
    """An entry in the event log, as `Client.events` and `Client.stream_events` return it."""

    id: UUID = Field(validation_alias=AliasChoices("id", "event_id"))
    sequence: int
    type: str
    subject: str
    time: datetime = Field(validation_alias=AliasChoices("time", "occurred_at"))
    data: dict[str, Any]
