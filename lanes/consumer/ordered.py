"""A lane that handles events strictly in order.

A failing event blocks all later ones until it succeeds or is moved to the dead-letter table. The lane saves
the sequence number of the last event that it handled, and ignores any event up to that number as a duplicate.

Source: event bridge specification, "Delivery guarantees: Ordering".
"""

from collections.abc import Sequence
from typing import Final

from lanes.consumer.base import HandledBatch, LaneConsumer
from lanes.consumer.entries import NO_SEQUENCE, consecutive_prefix
from runlane.bridge.bus import checkpoints
from runlane.bridge.bus.checkpoints import LanePosition
from runlane.bridge.bus.stream import StreamEntry
from runlane.bridge.events import BusEvent

BATCH_SIZE: Final = 500
"""Entries per iteration. Batches are large because the commit dominates the cost."""

ISOLATION_BATCH_SIZE: Final = 20
"""Pending entries to read per iteration while events are retried one at a time."""


class OrderedConsumer(LaneConsumer):
    async def _process_batch(self, position: LanePosition, max_new: int | None = None) -> HandledBatch:
        """Read and handle the next batch of events, starting directly after the last one handled."""
        entries, is_new = await self._read_entries(position, max_new or BATCH_SIZE)
        messages = await self._classify(entries)
        old = [message for message in messages if message.sequence <= position.last_seq]
        fresh = [message for message in messages if message.sequence > position.last_seq]
        await self._dead_letters.write_unroutable(
            [message for message in old if message.sequence == NO_SEQUENCE]
        )
        if not fresh and old and not old[-1].is_trimmed:
            done = HandledBatch()
        elif not fresh:
            self._pending_cursor = "0"  # Another instance may have left entries pending.
            done = await self._handle_idle(position)
        elif fresh[0].sequence > position.last_seq + 1:
            done = await self._fill_gap(position, fresh[0].sequence - 1, is_new=is_new)
        else:
            done = await self._handle_in_order(position, consecutive_prefix(fresh), is_new=is_new)
            if len(done.messages) < len(fresh):
                self._pending_cursor = "0"
        return HandledBatch(old + done.messages, done.attempted)

    async def _read_entries(self, position: LanePosition, max_new: int) -> tuple[list[StreamEntry], bool]:
        """Read unacknowledged stream entries or, if there are none, new ones. Return `(entries, is_new)`."""
        if self._pending_cursor is not None:
            is_isolating = position.last_seq < self._isolate_until
            pending = await self._reader.read_pending(ISOLATION_BATCH_SIZE if is_isolating else BATCH_SIZE)
            if pending:
                return pending, False
            self._pending_cursor = None
        return await self._reader.read_new(max_new), True

    async def _fill_gap(self, position: LanePosition, until: int, *, is_new: bool) -> HandledBatch:
        """Recover the events missing between the last handled event and the one just read from Redis.

        `until` is the sequence number of the last missing event.

        Normally, the missing events are read from the outbox table and handled. However, if the Redis read
        covered only new entries (`is_new`), they may still be in Redis as unacknowledged entries. In that
        case nothing is handled now, and the lane's next read looks for them there.
        """
        if is_new:
            self._pending_cursor = "0"
            return HandledBatch()
        return await self._backfill(position, until)

    async def _save_progress(self, position: LanePosition, progress: checkpoints.CheckpointUpdate) -> None:
        await checkpoints.advance(self._conn, self._lane, progress, read_seq=progress.last_seq)

    async def _deduplicate(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        return events
