"""What the runs of one chain share in a test without a server, such as the queue of sent values."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from runlane_sdk._engine.advancement import ValueUndo
from runlane_sdk._engine.linked_runs import MAX_UNREAD_VALUES, describe_full_queue, describe_other_value
from runlane_sdk._engine.run_keys import digest_input
from runlane_sdk.errors import ApiError


def is_same_json(first: object, second: object) -> bool:
    """Compare JSON values as the database does, in which 1 equals 1.0, but not true."""
    return digest_input({}, {"": first}) == digest_input({}, {"": second})


@dataclass(eq=False)
class SentValue:
    step_id: str
    key: str
    value: object
    snapshot: str | None
    start_request: Mapping[str, Any] | None = None
    """The body that starts a new chain, if this one completes without reading the value."""

    def require_same(self, other: "SentValue") -> None:
        if not is_same_json(self.value, other.value):
            raise ApiError(describe_other_value(self.step_id, self.key), status=409, code="step.received")


@dataclass
class InlineChain:
    id: UUID
    """That of its first run."""
    _sent: dict[tuple[str, str], SentValue] = field(default_factory=dict)
    unread: list[SentValue] = field(default_factory=list)
    """Oldest first."""

    def count_unread(self) -> Counter[str]:
        return Counter(each.step_id for each in self.unread)

    def has_message(self, sent: SentValue) -> bool:
        """Return whether a message was sent before, or raise `step.received` if it had another value."""
        if earlier := self._sent.get((sent.step_id, sent.key)):
            sent.require_same(earlier)
        return bool(earlier)

    def add_value(self, sent: SentValue) -> None:
        if self.count_unread()[sent.step_id] >= MAX_UNREAD_VALUES:
            raise ApiError(describe_full_queue(sent.step_id), status=409, code="step.queue_full")
        self.record(sent)
        self.unread.append(sent)

    def record(self, sent: SentValue) -> None:
        self._sent[sent.step_id, sent.key] = sent

    def take_value(self, step_id: str) -> SentValue | None:
        """Remove a step's oldest value from the queue, and return it."""
        taken = self.remove([each for each in self.unread if each.step_id == step_id][:1])
        return taken[0] if taken else None

    def take_for_undo(self, undo: ValueUndo) -> list[SentValue]:
        own = [each for each in self.unread if each.step_id == undo.step_id]
        return self.remove([each for each in own if not (undo.spares_restarts and each.start_request)])

    def remove(self, values: list[SentValue]) -> list[SentValue]:
        self.unread = [each for each in self.unread if each not in values]
        return values
