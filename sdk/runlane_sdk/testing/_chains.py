"""What the runs of one chain share in a test without a server, such as the queue of sent values."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar
from uuid import UUID

from runlane_sdk._engine.linked_runs import (
    KEY_REQUIRED,
    MAX_UNREAD_VALUES,
    describe_full_queue,
    describe_other_value,
)
from runlane_sdk.errors import ApiError


class _Run(Protocol):
    id: UUID


RunT = TypeVar("RunT", bound=_Run)


@dataclass
class InlineChain(Generic[RunT]):
    runs: list[RunT]
    burst_length: int = 1
    cancel_reason: str | None = None
    """Set if it was cancelled when it was too late for its current run."""
    _sent: dict[tuple[str, str], object] = field(default_factory=dict)
    _unread: list[tuple[str, object, str | None]] = field(default_factory=list)

    def describe(self, iteration: int) -> dict[str, Any]:
        """Return the fields that the API adds for the run with this number."""
        return {
            "chain_id": self.runs[0].id,
            "iteration": iteration,
            "previous_id": self.runs[iteration - 2].id if iteration > 1 else None,
            "next_id": self.runs[iteration].id if iteration < len(self.runs) else None,
            "unread_values": self._count_unread(),
        }

    def _count_unread(self) -> Counter[str]:
        return Counter(step_id for step_id, _, _ in self._unread)

    def add_value(
        self, step_id: str, key: str | None, value: object, snapshot: str | None, *, has_ended: bool
    ) -> None:
        """Queue a value, or raise the `ApiError` with which a server would refuse it."""
        if key is None:
            raise ApiError(KEY_REQUIRED, status=422, code="step.key")
        if (step_id, key) in self._sent:
            if self._sent[step_id, key] != value:
                raise ApiError(describe_other_value(step_id, key), status=409, code="step.received")
            return
        if has_ended:
            detail = "The workflow has stopped repeating, so the value was not kept."
            raise ApiError(detail, status=409, code="step.closed")
        if self._count_unread()[step_id] >= MAX_UNREAD_VALUES:
            raise ApiError(describe_full_queue(step_id), status=409, code="step.queue_full")
        self._sent[step_id, key] = value
        self._unread.append((step_id, value, snapshot))

    def take_value(self, step_id: str) -> tuple[object, str | None] | None:
        """Remove a step's oldest value from the queue, and return it with its snapshot."""
        for position, (receiver, value, snapshot) in enumerate(self._unread):
            if receiver == step_id:
                del self._unread[position]
                return value, snapshot
        return None
