"""What the runs of one chain share in a test without a server, such as the queue of sent values."""

from collections import Counter
from dataclasses import dataclass, field
from uuid import UUID

from runlane_sdk._engine.linked_runs import (
    KEY_REQUIRED,
    MAX_UNREAD_VALUES,
    describe_full_queue,
    describe_other_value,
)
from runlane_sdk.errors import ApiError


@dataclass
class InlineChain:
    id: UUID
    """That of its first run."""
    _sent: dict[tuple[str, str], object] = field(default_factory=dict)
    unread: list[tuple[str, object, str | None]] = field(default_factory=list)
    """Each value with its step and its snapshot, oldest first."""

    def count_unread(self) -> Counter[str]:
        return Counter(step_id for step_id, _, _ in self.unread)

    def add_value(
        self, step_id: str, key: str | None, value: object, snapshot: str | None, *, has_ended: bool
    ) -> bool:
        """Queue a value, or refuse it as a server would. Return False if it was sent before."""
        if key is None:
            raise ApiError(KEY_REQUIRED, status=422, code="step.key")
        if (step_id, key) in self._sent:
            if self._sent[step_id, key] != value:
                raise ApiError(describe_other_value(step_id, key), status=409, code="step.received")
            return False
        if has_ended:
            detail = "The workflow has stopped repeating, so the value was not kept."
            raise ApiError(detail, status=409, code="step.closed")
        if self.count_unread()[step_id] >= MAX_UNREAD_VALUES:
            raise ApiError(describe_full_queue(step_id), status=409, code="step.queue_full")
        self._sent[step_id, key] = value
        self.unread.append((step_id, value, snapshot))
        return True

    def take_value(self, step_id: str) -> tuple[object, str | None] | None:
        """Remove a step's oldest value from the queue, and return it with its snapshot."""
        for position, (receiver, value, snapshot) in enumerate(self.unread):
            if receiver == step_id:
                del self.unread[position]
                return value, snapshot
        return None
