"""Request and response models for work items."""

from datetime import datetime
from typing import Annotated, Literal
from uuid import UUID

from pydantic import BeforeValidator, Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import Answer, JsonObject, Moment, Printable, ReasonRequest, Request
from runlane.core import names
from runlane.work.admin import CHUNK
from runlane.work.dead_letters import WorkLetters
from runlane.work.effects import MAX_AFTER, MAX_KEY, MAX_WAIT
from runlane.work.enqueue import MAX_ASKED
from runlane.work.kinds import PRIORITIES, Lane
from runlane.work.model import AttemptOutcome, Which
from runlane.work.queries import ItemFilter
from runlane.work.states import WorkStatus


def _bare(value: object) -> object:
    return value.removeprefix(names.WORK_ID_PREFIX) if isinstance(value, str) else value


_Written = Annotated[str, Field(pattern=f"^({names.WORK_ID_PREFIX})?[0-9a-fA-F-]{{36}}$")]

ItemId = Annotated[UUID, BeforeValidator(_bare, json_schema_input_type=_Written)]
"""Id of an item; the document writes it as `work_item:<uuid>`."""

KindName = Annotated[str, Field(max_length=64, pattern=r"^[a-z][a-z0-9_]*$")]
ReasonName = Annotated[str, Field(max_length=64, pattern=r"^[a-z][a-z0-9_.]*$")]
Text = Annotated[Printable, StringConstraints(min_length=1, max_length=MAX_KEY)]
Place = Annotated[int, Field(ge=0, lt=MAX_ASKED, strict=True)]


class WorkQuery(PageQuery):
    """Which work items, and which page of them."""

    status: WorkStatus | None = None
    kind: KindName | None = Field(None, description="only of this kind")
    lane: Lane | None = None
    source: Text | None = Field(None, description="only about this, as their producers name it")
    key: Text | None = Field(None, description="the item of this idempotency key")
    since: Moment | None = Field(None, description="enqueued at this time or later")
    until: Moment | None = Field(None, description="enqueued before")

    @property
    def wanted(self) -> ItemFilter:
        """The items that fit."""
        which = Which(status=self.status, kind=self.kind, lane=self.lane, source=self.source)
        return ItemFilter(which, self.key, self.since, self.until)


class LettersOfWork(PageQuery):
    """Which dead letters of work, and which page of them."""

    kind: KindName | None = Field(None, description="only of items of this kind")
    reason: ReasonName | None = Field(None, description="only of items that failed for this")
    open: bool | None = Field(None, description="whether the item is still as it failed, or was retried")

    @property
    def letters(self) -> WorkLetters:
        """The letters that fit."""
        return WorkLetters(self.kind, self.reason, self.open)


class FailedWork(ReasonRequest):
    """Which failed items are retried; at least one condition. The oldest 1,000 that fit."""

    ids: Annotated[list[ItemId], Field(max_length=CHUNK)] | None = None
    kind: KindName | None = None
    lane: Lane | None = None
    source: Text | None = None

    @property
    def which(self) -> Which:
        """The items that fit."""
        ids = None if self.ids is None else tuple(self.ids)
        return Which(ids=ids, kind=self.kind, lane=self.lane, source=self.source)


class OpenWork(FailedWork):
    """Which items that have not ended are cancelled; at least one condition. The oldest 1,000 that fit."""

    status: Literal[WorkStatus.PENDING, WorkStatus.RUNNABLE, WorkStatus.RUNNING] | None = None

    @property
    def which(self) -> Which:
        """The items that fit."""
        ids = None if self.ids is None else tuple(self.ids)
        return Which(ids=ids, status=self.status, kind=self.kind, lane=self.lane, source=self.source)


class NewWork(Request):
    """A work item to be enqueued."""

    kind: KindName
    payload: JsonObject = Field(default_factory=dict, description="as the kind says, at most 256 KiB")
    after: list[Place | ItemId] = Field(
        default_factory=list,
        max_length=MAX_AFTER,
        description="items that must be done before: ids, or places in this request, from 0",
    )
    key: Text | None = Field(None, description="the same key gives the same item, for ever")
    source: Text | None = Field(None, description="what it is about: items can be listed by it")
    priority: int | None = Field(
        None, ge=PRIORITIES.start, lt=PRIORITIES.stop, description="null: that of its kind; higher is sooner"
    )
    run_after: Moment | None = Field(None, description="not before this time")
    delay_s: float = Field(0, ge=0, le=MAX_WAIT.total_seconds(), description="not before so long from now")


class NewWorkItems(ReasonRequest):
    """Work items, all or none of which are enqueued."""

    items: list[NewWork] = Field(min_length=1, max_length=MAX_ASKED)


class EnqueuedItem(Answer):
    """What became of an item that was asked for."""

    id: UUID
    status: WorkStatus
    is_new: bool = Field(description="false: it was there under the same key")


class EnqueuedItems(Answer):
    """What became of the items, in the order of the request."""

    items: list[EnqueuedItem]


class WorkItemChanged(Answer):
    """What was done to an item."""

    id: UUID
    status: WorkStatus
    changed: bool = Field(description="false: it was so before")


class WorkItemsChanged(Answer):
    """How many items it was: 1,000 at most. Ask again until there are none."""

    items: int


class WorkItem(Answer):
    """A work item."""

    id: UUID
    kind: str
    lane: str
    status: WorkStatus
    priority: int
    aged: int = Field(description="how much of its priority it has gained by waiting")
    key: str | None
    source: str | None
    open_deps: int = Field(description="dependencies that are not done")
    run_after: datetime
    attempt: int = Field(description="claims so far; never reset")
    failures: int = Field(description="transient failures that count against its budget")
    epoch: int = Field(description="retries by hand so far")
    worker: str | None = Field(description="who claimed it last")
    lease_expires_at: datetime | None
    reason: str | None = Field(description="why it failed or was cancelled")
    last_error: str | None
    created_at: datetime
    ended_at: datetime | None
    archived_at: datetime | None


class Neighbour(Answer):
    """An item that waits for another, or for which another waits."""

    id: UUID
    kind: str
    status: WorkStatus
    satisfied_at: datetime | None = Field(description="when the one that was waited for was done")


class Blocker(Answer):
    """An item that holds another up; one that failed or was cancelled is a barrier."""

    id: UUID
    kind: str
    status: WorkStatus
    reason: str | None


class WorkAttempt(Answer):
    """One claim of an item."""

    attempt: int
    epoch: int
    worker: str
    claimed_at: datetime
    lease_until: datetime
    ended_at: datetime | None
    outcome: AttemptOutcome | None
    error: str | None
    usage: dict[str, float] | None


class WorkLetterHead(Answer):
    """Once that an item failed for good."""

    epoch: int
    attempt: int
    kind: str
    reason: str
    error: str
    created_at: datetime


class WorkLetter(WorkLetterHead):
    """Once that an item failed for good, in a list."""

    item_id: UUID
    is_open: bool = Field(description="whether nobody has had the item tried again")


class WorkItemDetail(WorkItem):
    """A work item with all that is known of it, archived or not."""

    payload: dict[str, object]
    provenance: dict[str, object]
    usage: dict[str, float] = Field(description="what all its attempts have used")
    progress: dict[str, object] | None
    attempts: list[WorkAttempt] = Field(description="its execution history: the last 1,000, the oldest first")
    dead_letters: list[WorkLetterHead]
    dependencies: list[Neighbour]
    dependents: list[Neighbour] = Field(description="the first 1,000")
    blocked_by: list[Blocker] = Field(description="where the chains of what it waits for end")


class WorkCount(Answer):
    """Items of a lane, a kind and a state."""

    lane: str
    kind: str
    status: WorkStatus
    items: int
    due: int = Field(description="those of them that a worker may claim now")


class WorkCounts(Answer):
    """How many items there are: all of them, counted."""

    items: list[WorkCount]


class WorkKind(Answer):
    """A kind of work, as this installation has it."""

    name: str
    lane: Lane
    priority: int
    lease_s: float
    timeout_s: float
    max_attempts: int
    has_handler: bool = Field(description="whether it can be asked for: an installed package does its work")
    payload: dict[str, object] = Field(description="JSON schema of its payload")
