"""A lane that carries on with later events when one fails, and retries that event later.

Events can therefore finish out of order. To detect duplicates, the lane records the id of each handled event
in the table `lane_inbox`.

Source: event bridge specification, "Delivery guarantees: Retry".
"""

import asyncio
from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Final

import structlog

from lanes.consumer import base
from lanes.consumer.base import MAX_ATTEMPTS, HandledBatch, LaneConsumer, SinkCall
from lanes.consumer.entries import NO_SEQUENCE, LaneMessage, consecutive_prefix
from lanes.outages import is_outage
from runlane.bridge.bus import checkpoints
from runlane.bridge.bus.checkpoints import LanePosition
from runlane.bridge.bus.stream import StreamEntry
from runlane.bridge.events import BusEvent
from runlane.bridge.events.wire import decode
from runlane.db.parking import describe_error

log = structlog.get_logger(__name__)

RETRY_DELAY: Final = timedelta(seconds=30)
"""How long a failed entry stays pending before a retry.

Source: event bridge specification, "Delivery guarantees".
"""

RETRY_POLL_INTERVAL: Final = timedelta(seconds=5)


class UnorderedConsumer(LaneConsumer):
    _next_poll_at = 0.0
    _was_relevant = True
    """Whether the sink has selected any of the latest events. It is then not worth asking in advance."""

    async def _are_irrelevant(self, entries: Sequence[StreamEntry]) -> bool:
        if self._was_relevant:
            return False
        with suppress(Exception):  # The next iteration gets the same error, and knows which event to blame.
            return not await self._sink.select_relevant(self._conn, [decode(each.fields) for each in entries])
        return False

    async def _process_batch(self, position: LanePosition, max_new: int | None = None) -> HandledBatch:
        position = await self._advance_position(position)
        retries = await self._read_retries()
        # Finish the entries that a previous instance left unacknowledged before reading new ones.
        is_full = bool(retries) and self._pending_cursor is not None
        read = [] if is_full else await self._reader.read_new(max_new or base.BATCH_SIZE - len(retries))
        messages = retries + await self._classify(read)
        messages.sort(key=lambda message: message.sequence)
        if not messages:
            return await self._handle_idle(position)
        if trimmed := [message for message in messages if message.is_trimmed]:
            # Backfill at once, because a busy stream may also trim whatever the next iteration reads.
            await checkpoints.rewind(self._conn, self._lane)
            self._pending_cursor = "0"
            position, done = replace(position, read_seq=position.last_seq), HandledBatch()
            if position.read_seq < position.published_seq:
                done = await self._backfill(position, position.published_seq)
            return HandledBatch(trimmed + done.messages, done.attempted)
        return await self._handle(position, messages, {message.sequence for message in retries})

    async def _advance_position(self, position: LanePosition) -> LanePosition:
        """Return a copy of `position` whose `last_seq` is just before the oldest unacknowledged event.

        For example, if that event has sequence number 8, `last_seq` becomes 7. If every event has been
        acknowledged, `last_seq` becomes the number of the last event read.
        """
        oldest = await self._reader.oldest_pending()
        if oldest is None:
            return replace(position, last_seq=position.read_seq)
        if oldest.sequence is None:
            return position
        return replace(position, last_seq=max(position.last_seq, min(position.read_seq, oldest.sequence - 1)))

    async def _read_retries(self) -> list[LaneMessage]:
        """Read the unacknowledged events that are due for a retry or were interrupted by a restart."""
        limit = base.BATCH_SIZE // 2  # Retries fill at most half a batch, so they cannot starve new events.
        if self._pending_cursor is not None:
            page = await self._reader.read_pending(limit, after=self._pending_cursor)
            self._pending_cursor = page[-1].id if len(page) == limit else None
            inherited = await self._classify(page)
            failed = await self._failures.filter_failed([message.sequence for message in inherited])
            return [message for message in inherited if message.sequence not in failed]
        now = asyncio.get_running_loop().time()
        if now < self._next_poll_at:
            return []
        claimed = await self._reader.claim_idle(limit, RETRY_DELAY)
        if len(claimed) < limit:
            self._next_poll_at = now + RETRY_POLL_INTERVAL.total_seconds()
        return await self._classify(claimed)

    async def _handle(
        self, position: LanePosition, messages: list[LaneMessage], retries: Container[int]
    ) -> HandledBatch:
        """Handle a batch of redelivered and new events, and save this lane's progress.

        New events are handled only up to the first gap in their sequence numbers. Events whose sequence
        numbers are in `retries` are handled one at a time.
        """
        # Duplicates are recognized by event id. The saved position is not reliable for this, because after a
        # Redis crash it can be ahead of an unhandled event.
        await self._dead_letters.write_unroutable(
            [message for message in messages if message.sequence == NO_SEQUENCE]
        )
        done = HandledBatch([message for message in messages if message.sequence <= position.inbox_start_seq])
        redelivered = [
            message
            for message in messages
            if position.inbox_start_seq < message.sequence <= position.read_seq
        ]
        fresh = [message for message in messages if message.sequence > position.read_seq]
        if fresh and fresh[0].sequence > position.read_seq + 1:
            backfilled = await self._backfill(position, fresh[0].sequence - 1)
            return HandledBatch(done.messages, backfilled.attempted)
        batch = await self._limit_batch(redelivered + consecutive_prefix(fresh))
        if len(batch) < len(redelivered) + len(fresh):
            self._pending_cursor = "0"
        await self._deliver_all(done, batch, retries)
        newly_read = [message for message in batch if message.sequence > position.read_seq]
        await self._dead_letters.write_unroutable(newly_read)
        read_seq = newly_read[-1].sequence if newly_read else position.read_seq
        awaits_retry = position.last_seq < position.read_seq or len(done.messages) < len(messages)
        progress = checkpoints.CheckpointUpdate(position.last_seq if awaits_retry else read_seq)
        await checkpoints.advance(self._conn, self._lane, progress, read_seq=read_seq)
        return done

    async def _deliver_all(
        self, done: HandledBatch, messages: list[LaneMessage], retries: Container[int]
    ) -> None:
        """Pass events to the sink, as one batch where possible.

        If the batch fails, its events are passed again one at a time. Events whose sequence numbers are in
        `retries` are always passed one at a time. Every event that needs no further attempt is added to
        `done`.
        """
        new_events = [item.event for item in messages if item.event and item.sequence not in retries]
        is_done = await self._try_batch(new_events)
        for message in messages:
            is_handled = not message.event or (is_done and message.sequence not in retries)
            if is_handled or await self._try_single(done, message):
                done.messages.append(message)

    async def _try_batch(self, events: Sequence[BusEvent]) -> bool:
        if len(events) < 2 or events[0].sequence <= self._isolate_until:
            return False
        self._sink_call = SinkCall(events, events[-1].sequence)
        try:
            async with self._conn.transaction():
                await self._deliver(events)
        except Exception as error:
            if is_outage(error):
                raise
            log.warning("batch_failed", lane=self._lane, events=len(events), error=describe_error(error))
            return False
        return True

    async def _try_single(self, done: HandledBatch, message: LaneMessage) -> bool:
        """Pass one event to the sink, or move it to the dead-letter table if it has failed too often.

        Returns False if the event failed and must be retried later, and otherwise True.
        """
        event, sequence = message.event, message.sequence
        failures = await self._failures.mark_in_flight(sequence)
        if event and failures < MAX_ATTEMPTS:
            self._sink_call = SinkCall([event], sequence)
            try:
                async with self._conn.transaction():
                    await self._deliver([event])
            except Exception as error:
                if is_outage(error):
                    raise
                log.exception("event_failed", lane=self._lane, sequence=sequence)
                reason = describe_error(error)
                self._counters.record_failure(reason)
                failures = await self._failures.record_failure(sequence, reason)
                if failures < MAX_ATTEMPTS:
                    return False
            else:
                failures = 0
        if failures:
            await self._dead_letter(message)
        done.attempted.append(sequence)
        return True

    async def _save_progress(self, position: LanePosition, progress: checkpoints.CheckpointUpdate) -> None:
        # The checkpoint must follow a backfill unless an earlier event awaits a retry. On a busy stream,
        # trimmed entries rewind the lane after every batch, and it would otherwise repeat that batch.
        awaits_retry = position.last_seq < position.read_seq
        checkpoint = replace(progress, last_seq=position.last_seq) if awaits_retry else progress
        await checkpoints.advance(self._conn, self._lane, checkpoint, read_seq=progress.last_seq)

    async def _deduplicate(self, events: Sequence[BusEvent]) -> Sequence[BusEvent]:
        events = await self._sink.select_relevant(self._conn, events)
        self._was_relevant = bool(events)
        if not events:
            return []
        event_ids = [event.envelope.id for event in events]
        new = await checkpoints.add_to_inbox(self._conn, self._lane, event_ids)
        if len(new) == len(events):
            return events
        first = dict(zip(reversed(event_ids), reversed(events), strict=True))
        return [event for event in events if event.envelope.id in new and first[event.envelope.id] is event]
