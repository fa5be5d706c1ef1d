"""Events that are stored as a template and ids read back like events that are stored in full."""

from collections.abc import Sequence
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from runlane.bridge.bus import outbox, queries
from runlane.bridge.bus.outbox_rows import MIN_TEMPLATED_EVENTS
from runlane.bridge.events import (
    EVENT_CATALOG,
    TEMPLATE_ID,
    Envelope,
    EventTemplate,
    TemplatedEvent,
    envelope,
)
from runlane.bridge.events.payloads.scanning import JobCreated
from runlane.bridge.events.sizes import MAX_DATA_BYTES
from runlane.core import names
from runlane.core.errors import Defect, TooLarge
from runlane.db.connection import Connection, Pool
from runlane.db.pagination import PageRequest
from tests.support.bus.event_bus import cancelled

pytestmark = pytest.mark.integration

RUN_ID = uuid4()
ORDINAL = 2
STEP_ID = 'é "quoted" \\ step'


def build_event(workspace_id: UUID, job_id: UUID, target_id: UUID) -> Envelope:
    payload = JobCreated(
        job_id=job_id, run_id=RUN_ID, step_id=STEP_ID, tool_id="noop", attempt=0, category="probe",
        target_id=target_id, asset_id=None,
    )  # fmt: skip
    leaf, subject = EVENT_CATALOG.job.created, names.job_subject(job_id)
    return envelope(leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=ORDINAL, cause="run")


def build_series(workspace_id: UUID, count: int, padding: int = 0) -> list[TemplatedEvent]:
    example = build_event(workspace_id, TEMPLATE_ID, TEMPLATE_ID)
    if padding:
        example.data["text"] = "x" * padding
    template = EventTemplate(example, ("job_id", "target_id"), ORDINAL)
    return [TemplatedEvent(template, (uuid4(), uuid4())) for _ in range(count)]


async def record(conn: Connection, events: Sequence[Envelope | TemplatedEvent]) -> outbox.SequencedBatch:
    await conn.execute("DELETE FROM outbox_batches")
    async with conn.transaction():
        await outbox.insert(conn, events)
        sequenced = await outbox.assign_sequences(conn, 3_000)
    assert sequenced is not None
    return sequenced


@pytest_asyncio.fixture
async def expected(pool: Pool, workspace_id: UUID) -> list[Envelope]:
    """Record templated events between other events, and return them all as built without a template."""
    events: list[Envelope | TemplatedEvent] = [
        cancelled(workspace_id),
        *build_series(workspace_id, 230),
        *build_series(workspace_id, MIN_TEMPLATED_EVENTS - 1),
        cancelled(workspace_id),
        *build_series(workspace_id, MIN_TEMPLATED_EVENTS),
    ]
    async with pool.acquire() as conn:
        await record(conn, events)
    return [
        event if isinstance(event, Envelope) else build_event(workspace_id, *event.ids) for event in events
    ]


@pytest.mark.usefixtures("expected")
async def test_only_long_series_are_stored_as_templates(pool: Pool) -> None:
    rows = await pool.fetch("SELECT size, template_ids IS NOT NULL FROM outbox_batches ORDER BY id")

    assert list(map(tuple, rows)) == [
        (1, False),
        (100, True),
        (100, True),
        (30, True),
        (20, False),
        (20, True),
    ]


@pytest.mark.parametrize(("first", "last"), [(1, 271), (2, 2), (50, 150), (231, 232), (260, 400)])
async def test_ranges_are_read_in_order(pool: Pool, expected: list[Envelope], first: int, last: int) -> None:
    async with pool.acquire() as conn:
        found = await outbox.read(conn, first, last, 500)

    assert [(e.sequence, e.envelope) for e in found] == list(enumerate(expected, 1))[first - 1 : last]


async def test_view_shows_every_event(pool: Pool, expected: list[Envelope]) -> None:
    rows = await pool.fetch(
        "SELECT bus_seq, event_id, type, workspace_id, subject, data, attributes FROM outbox ORDER BY id"
    )

    assert [(row[0], Envelope(*row[1:])) for row in rows] == list(enumerate(expected, 1))


async def test_event_is_found_by_subject(pool: Pool, expected: list[Envelope], workspace_id: UUID) -> None:
    wanted = queries.EventSearch(["job.created"], expected[120].subject)
    async with pool.acquire() as conn:
        page = await queries.list_events(conn, workspace_id, wanted, PageRequest(limit=10))

    assert [(row.sequence, row.data) for row in page.items] == [(121, expected[120].data)]


async def test_every_event_gets_the_trace_context(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.core.tracing.current_traceparent", lambda: "trace")
    async with pool.acquire() as conn:
        sequenced = await record(conn, build_series(workspace_id, 150))
        found = await outbox.get_traceparents(conn, workspace_id, range(200))

    assert found == dict.fromkeys(range(1, 151), "trace")
    assert {event.envelope.attributes["traceparent"] for event in sequenced.events} == {"trace"}


@pytest.mark.parametrize("count", [1, MIN_TEMPLATED_EVENTS])
@pytest.mark.parametrize("ids", [(RUN_ID,), (RUN_ID, None), (RUN_ID,) * 3])
async def test_wrong_ids_are_rejected(
    pool: Pool, workspace_id: UUID, count: int, ids: tuple[UUID, ...]
) -> None:
    events = [event._replace(ids=ids) for event in build_series(workspace_id, count)]
    async with pool.acquire() as conn:
        with pytest.raises(Defect, match="one id for each"):
            await record(conn, events)


async def test_oversized_template_is_rejected(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn:
        with pytest.raises(TooLarge):
            await record(conn, build_series(workspace_id, 50, padding=MAX_DATA_BYTES))


@pytest.mark.parametrize("is_templated", [False, True])
async def test_large_events_are_read_in_several_calls(
    pool: Pool, workspace_id: UUID, is_templated: bool
) -> None:
    padding = 50_000
    series = build_series(workspace_id, 200, padding)
    events = [event.expand() for event in series]
    async with pool.acquire() as conn:
        first = await record(conn, series if is_templated else events)
        async with conn.transaction():
            second = await outbox.assign_sequences(conn, 3_000)
        again = await outbox.read(conn, 1, 200, 3_000)

    assert second is not None
    assert (first.is_complete, second.is_complete) == (False, True)
    assert [event.envelope for event in first.events + second.events] == events
    for part in (first.events, again):
        assert len(part) * padding == pytest.approx(outbox.MAX_READ_LENGTH, rel=0.05)
