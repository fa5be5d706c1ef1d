"""Searches skip most batches of events without decoding them, and still find every match."""

import re
from typing import Final
from uuid import UUID, uuid4

import pytest

from runlane.bridge.bus import queries
from runlane.bridge.bus.queries import EventSearch
from runlane.db import query
from runlane.db.connection import Pool
from runlane.db.pagination import PageRequest
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.orders import place_order

pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]

JOB_ID: Final = uuid4()
DATA: Final = [
    '{"city":"Köln","note":"ДОСТАВКА"}',
    r'{"city":"K\u00f6ln","path":"a\/b"}',
    r'{"note":"two\nlines \"quoted\" C:\\new"}',
    '{"small":1e-07,"large":1E+16,"order":1007}',
    '{"Order":"A-1007","b":1,"a":null}',
]

_INSERT: Final = """
INSERT INTO outbox_batches (workspace_id, last_seq, created_at, types, events, template_fields, template_ids)
VALUES ($1, (SELECT coalesce(max(last_seq), 0) + 1 FROM outbox_batches), now() + $2::text::interval,
        ARRAY[$3], $4::text::json, $5, $6)
RETURNING last_seq
"""


async def store(
    pool: Pool, workspace_id: UUID, data: str, kind: str = "job.created", after: str = "0"
) -> int:
    """Store an event's JSON exactly as it is written, and return its sequence number."""
    events = f'[["{uuid4()}","{kind}","job/{uuid4()}",{{}},{data}]]'
    return int(await pool.fetchval(_INSERT, workspace_id, after, kind, events, None, None))


async def find(pool: Pool, workspace_id: UUID, search: EventSearch) -> list[int]:
    async with pool.acquire() as conn:
        page = await queries.list_events(conn, workspace_id, search, PageRequest())
    return [event.sequence for event in page.items]


async def test_text_search_equals_a_search_of_the_decoded_events(pool: Pool, workspace_id: UUID) -> None:
    for data in DATA:
        await store(pool, workspace_id, data)
    template, event_id = '[[null,"job.created","job/",{},{"step_id":"ports"}]]', uuid4()
    ids = [event_id, JOB_ID]
    templated = await pool.fetchval(_INSERT, workspace_id, "0", "job.created", template, ["job_id"], ids)
    plain = """SELECT bus_seq FROM outbox WHERE concat_ws(' ', type, subject, data) ~* $1
               AND workspace_id = $2 ORDER BY bus_seq DESC"""

    for text in (
        *("köln", "KÖLN", "доставка", "a/b", r"two\nlines", r"\"quoted", r"C:\\new", "0.0000001"),
        *("10000000000000000", 'order": 1007', "a-1007", '"a": null, "b": 1', '{"', "job.created job/"),
        *(f"job/{JOB_ID}", str(JOB_ID).upper(), "job_id"),
    ):
        expected = [
            row[0] for row in await pool.fetch(plain, rf"(?<![[:alnum:]]){re.escape(text)}", workspace_id)
        ]
        assert expected, text
        assert await find(pool, workspace_id, EventSearch(text=text)) == expected, text
    assert await find(pool, workspace_id, EventSearch(text="007")) == []
    assert await find(pool, workspace_id, EventSearch(text=str(event_id))) == [templated]
    assert await find(pool, workspace_id, EventSearch(subject=f"job/{JOB_ID}")) == [templated]


async def test_events_long_after_a_runs_end_are_listed_with_it(api: ApiHarness, caller: Caller) -> None:
    run_id, args = await place_order(caller, 7), (api.pool, caller.workspace_id)
    await caller.http.post(f"/v1/runs/{run_id}/cancel")
    data, search = f'{{"run_id":"{run_id}"}}', EventSearch(run_id=UUID(run_id))
    routine = await store(*args, data, "job.completed")
    settled = await store(*args, data, "workflow.step.cancelled", after="2 days")
    await store(*args, f'{{"run_id":"{uuid4()}"}}', "workflow.step.cancelled", after="2 days")
    assert await find(*args, search) == [settled, routine]

    # Recording a pivot's outcome adds a job to an ended run.
    await api.pool.execute("UPDATE jobs SET completed_at = now() + interval '3 days'")
    recorded = await store(*args, data, "job.completed", after="3 days")
    assert await find(*args, search) == [recorded, settled, routine]


async def test_later_events_of_a_run_are_read_from_their_index(api: ApiHarness, caller: Caller) -> None:
    run_id = await place_order(caller, 7)
    statement = f"EXPLAIN SELECT FROM outbox WHERE {queries._BATCHES_OF_RUN}"
    async with api.app.state.resources.transaction(caller.workspace_id) as conn:
        await conn.execute("SET LOCAL enable_seqscan = off")
        plan = await query.fetch_values(conn, statement, workspace_id=caller.workspace_id, run_id=run_id)

    assert "_not_routine" in "\n".join(plan)
