"""An in-memory reference model of the work queue, for comparison with the database."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from uuid import UUID

from runlane.work.model import ClaimRef, NewItem, RejectionReason, ReportOutcome, queue_key
from runlane.work.states import MAX_LOSSES
from runlane_sdk.kinds import Limit, Payload, WorkKind


@dataclass(slots=True)
class ModelItem:
    """A work item. `lost_by` lists the worker incarnations that lost it in a row.

    `is_stale` means that its lease has expired, and `is_recoverable` that the grace period has passed too.
    """

    id: UUID
    workspace_id: UUID
    item: NewItem
    open_deps: set[UUID]
    status: str = "runnable"
    attempt: int = 0
    failures: int = 0
    epoch: int = 0
    token: UUID | None = None
    worker: str = ""
    lost_by: list[str] = field(default_factory=list)
    is_stale: bool = False
    is_recoverable: bool = False
    is_archived: bool = False
    is_stopping: bool = False

    @property
    def queue_key(self) -> str:
        return queue_key(self.workspace_id, self.item.queue)

    @property
    def is_suspect(self) -> bool:
        """Whether one more loss may quarantine the item."""
        return len(self.lost_by) + 1 >= MAX_LOSSES

    @property
    def snapshot(self) -> tuple[object, ...]:
        """The fields that are compared with the item's row."""
        return (
            self.status, len(self.open_deps), self.attempt, self.failures, len(self.lost_by), self.epoch,
            self.token, self.is_archived,
        )  # fmt: skip


@dataclass(frozen=True, slots=True)
class IssuedClaim:
    """A current or past claim."""

    ref: ClaimRef
    attempt: int
    epoch: int


@dataclass(slots=True)
class QueueModel:
    """All items and claims. Each method mirrors one queue operation and returns its expected result."""

    items: dict[UUID, ModelItem] = field(default_factory=dict)
    issued: list[IssuedClaim] = field(default_factory=list)
    expired_starts: int = 0  # The first claims in `issued`, which no longer count toward a rate.

    @property
    def snapshot(self) -> dict[UUID, tuple[object, ...]]:
        return {item.id: item.snapshot for item in self.items.values()}

    def copy(self) -> QueueModel:
        items = {
            item.id: replace(item, open_deps=set(item.open_deps), lost_by=list(item.lost_by))
            for item in self.items.values()
        }
        return QueueModel(items, list(self.issued), self.expired_starts)

    def with_status(self, status: str) -> list[ModelItem]:
        return [item for item in self.items.values() if item.status == status]

    def add(self, item_id: UUID, workspace_id: UUID, item: NewItem, after: Iterable[UUID]) -> None:
        open_deps = {dep for dep in after if self.items[dep].status != "done"}
        status = "pending" if open_deps else "runnable"
        self.items[item_id] = ModelItem(item_id, workspace_id, item, open_deps, status)

    def recover(self, among: Container[UUID]) -> None:
        """Recover the expired leases among the given items."""
        for item in self.with_status("running"):
            if item.is_recoverable and item.id in among:
                item.lost_by.append(item.worker)
                is_poison = len(set(item.lost_by)) >= MAX_LOSSES
                item.status = "failed" if is_poison else "runnable"

    def expected_claims(
        self,
        worker: str,
        capacity: int,
        queue: str | None,
        run_after: dict[UUID, datetime],
        recent: Sequence[UUID] = (),
        recent_queues: Sequence[str] = (),
    ) -> list[UUID]:
        """Return the ids that a claim should return, in order. `run_after` contains only due items."""
        running = Counter(item.workspace_id for item in self.with_status("running"))
        running_in_queue = Counter(item.queue_key for item in self.with_status("running"))
        due = [
            item
            for item in self.with_status("runnable")
            if item.id in run_after and queue in (None, item.item.queue)
        ]
        due.sort(key=lambda item: (-item.item.priority, run_after[item.id], item.id))
        has_suspect = any(item.is_suspect and item.worker == worker for item in self.with_status("running"))
        allowed = [] if has_suspect else sorted(item.id for item in due if item.is_suspect)[:1]
        due = [item for item in due if not item.is_suspect or item.id in allowed]

        def turn(item: ModelItem) -> tuple[int, int, datetime, UUID]:
            recency = recent.index(item.workspace_id) if item.workspace_id in recent else -1
            return running[item.workspace_id], recency, run_after[item.id], item.id

        def queue_turn(item: ModelItem) -> tuple[int, int, datetime, UUID]:
            recency = recent_queues.index(item.queue_key) if item.queue_key in recent_queues else -1
            return running_in_queue[item.queue_key], recency, run_after[item.id], item.id

        claimed: list[UUID] = []
        while due and len(claimed) < capacity:
            queue_heads = {item.queue_key: item for item in reversed(due)}.values()
            heads = {item.workspace_id: item for item in sorted(queue_heads, key=queue_turn, reverse=True)}
            chosen = min(heads.values(), key=turn)
            due.remove(chosen)
            running[chosen.workspace_id] += 1
            running_in_queue[chosen.queue_key] += 1
            claimed.append(chosen.id)
        return claimed

    def may_start(self, item: ModelItem, kinds: Mapping[str, WorkKind[Payload]]) -> bool:
        """Return whether an item is runnable, and its kind's order and limits allow a claim now."""
        kind = kinds[item.item.kind]

        def has_capacity(limit: Limit | WorkKind[Payload], names: Container[str], *, is_keyed: bool) -> bool:
            group = {
                other.id
                for other in self.items.values()
                if other.workspace_id == item.workspace_id
                and other.item.kind in names
                and (not is_keyed or other.item.limit_key == item.item.limit_key)
            }
            running = sum(other.id in group for other in self.with_status("running"))
            running += sum(self.items[other].is_stopping for other in group)
            starts = sum(each.ref.id in group for each in self.issued[self.expired_starts :])
            is_full = limit.concurrency is not None and running >= limit.concurrency
            return not is_full and (limit.rate is None or starts < int(limit.rate.split("/")[0]))

        first = next(  # `items` is in the order of enqueuing.
            (
                other
                for other in self.items.values()
                if (other.workspace_id, other.item.kind, other.item.limit_key)
                == (item.workspace_id, kind.name, item.item.limit_key)
                and other.status in {"pending", "runnable", "running"}
            ),
            None,
        )
        return (
            item.status == "runnable"
            and (first is item or not kind.ordered)
            and has_capacity(kind, [kind.name], is_keyed=True)
            and all(
                has_capacity(
                    limit, [name for name in kinds if limit in kinds[name].limits], is_keyed=limit.per_key
                )
                for limit in kind.limits
            )
        )

    def expire_leases(self, *, is_long: bool) -> None:
        """Expire all leases. One long silence or two short ones also exceed the grace period."""
        for item in self.with_status("running"):
            item.is_recoverable = item.is_recoverable or is_long or item.is_stale
            item.is_stale = True

    def renew(self, issued: IssuedClaim) -> bool:
        is_held = self.holds(issued)
        if is_held:
            item = self.items[issued.ref.id]
            item.is_stale = item.is_recoverable = False
        return is_held

    def claim(self, ref: ClaimRef, worker: str) -> None:
        item = self.items[ref.id]
        item.status, item.worker, item.token = "running", worker, ref.token
        item.is_stale = item.is_recoverable = False
        item.attempt += 1
        self.issued.append(IssuedClaim(ref, item.attempt, item.epoch))

    def holds(self, issued: IssuedClaim) -> bool:
        """Return whether the claim still holds its item's lease."""
        item = self.items[issued.ref.id]
        return item.status == "running" and item.token == issued.ref.token

    def may_complete(self, issued: IssuedClaim) -> bool:
        """Return whether a success report under this claim would be accepted."""
        item = self.items[issued.ref.id]
        return item.token == issued.ref.token and item.status in {"running", "runnable"}

    def complete(self, issued: IssuedClaim) -> tuple[ReportOutcome, RejectionReason | None]:
        item = self.items[issued.ref.id]
        if not self.may_complete(issued):
            rejection = self._rejection(issued)
            return (ReportOutcome.DONE, None) if rejection is None else (ReportOutcome.REJECTED, rejection)
        outcome = ReportOutcome.DONE if item.status == "running" else ReportOutcome.LATE_DONE
        item.status, item.lost_by = "done", []
        for other in self.items.values():
            if item.id in other.open_deps:
                other.open_deps.discard(item.id)
                if other.status == "pending" and not other.open_deps:
                    other.status = "runnable"
        return outcome, None

    def fail(
        self, issued: IssuedClaim, *, is_transient: bool, max_attempts: int
    ) -> tuple[ReportOutcome, RejectionReason | None]:
        item = self.items[issued.ref.id]
        if not self.holds(issued):
            return ReportOutcome.REJECTED, self._rejection(issued) or RejectionReason.DONE
        item.failures += is_transient
        item.lost_by = []
        if is_transient and item.failures < max_attempts:
            item.status, item.token = "runnable", None
            return ReportOutcome.RETRIED, None
        item.status = "failed"
        return ReportOutcome.FAILED, None

    def release(self, issued: IssuedClaim) -> bool:
        is_held = self.holds(issued)
        if is_held:
            item = self.items[issued.ref.id]
            item.status, item.lost_by = "runnable", []
        return is_held

    def cancel(self, item_id: UUID) -> bool:
        item = self.items[item_id]
        is_live = item.status in {"pending", "runnable", "running"}
        if is_live:
            item.is_stopping = item.status == "running" and not item.is_recoverable
            item.status = "cancelled"
        return is_live

    def confirm_stop(self, issued: IssuedClaim) -> None:
        item = self.items[issued.ref.id]
        item.is_stopping &= item.token != issued.ref.token

    def retry(self, item_id: UUID) -> bool:
        item = self.items[item_id]
        if item.status != "failed":
            return False
        item.status, item.token, item.failures, item.lost_by = "runnable", None, 0, []
        item.epoch += 1
        item.is_archived = False
        return True

    def archive(self, among: Container[UUID]) -> int:
        """Archive the ended items among the given ones and return their number."""
        ended = [
            i
            for i in self.items.values()
            if i.status in {"done", "failed", "cancelled"} and not i.is_archived and i.id in among
        ]
        for item in ended:
            item.is_archived = True
        return len(ended)

    def _rejection(self, issued: IssuedClaim) -> RejectionReason | None:
        item = self.items[issued.ref.id]
        match item.status:
            case "done":
                return None if item.token == issued.ref.token else RejectionReason.DONE
            case "cancelled":
                return RejectionReason.CANCELLED
            case "failed":
                return RejectionReason.FAILED
        if issued.epoch < item.epoch:
            return RejectionReason.RESET
        return RejectionReason.NEWER if issued.attempt < item.attempt else RejectionReason.ENDED
