"""The workflows in `examples/patterns` run on real servers."""

import pytest

from runlane.work.admin import end_backoffs
from tests.support.registry.examples import EXAMPLES, FOLDER, POLL, running_examples
from tests.support.registry.run_harness import RunHarness
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

_OUTCOME = """
SELECT h.status, jsonb_object_agg(s.step_id, CASE WHEN j.id IS NULL THEN to_jsonb(s.status) ELSE j.result END)
FROM job_histories h JOIN run_steps s ON s.run_id = h.id
LEFT JOIN jobs j ON (j.run_id, j.step_id, j.subject_id, j.status) = (h.id, s.step_id, h.id, 'completed')
WHERE h.id = $1 GROUP BY h.id
"""
_POLLS = """
SELECT w.attempt, w.snoozes, j.attempt, (SELECT count(*) FROM work_attempts WHERE item_id = w.id)
FROM jobs j JOIN work_items w ON w.id = j.work_item_id WHERE j.step_id = 'ready'
"""


async def test_each_example_ends_as_described(idle_harness: RunHarness) -> None:
    assert {path.stem for path in FOLDER.glob("*.py")} == {each.name for each in (*EXAMPLES, POLL)}

    async with running_examples(idle_harness):
        outcomes = {
            each.name: await idle_harness.row(_OUTCOME, await each.play(idle_harness)) for each in EXAMPLES
        }

    assert outcomes == {each.name: (each.status, each.results) for each in EXAMPLES}


async def test_200_polls_take_one_attempt_and_leave_a_short_history(idle_harness: RunHarness) -> None:
    async def skip_snooze() -> bool:
        async with idle_harness.pool.acquire() as conn:
            ids = await conn.fetchval("SELECT ARRAY(SELECT id FROM work_items)")
            await end_backoffs(conn, idle_harness.workspace_id, ids)
        return bool(await idle_harness.value("SELECT closed_at FROM job_histories WHERE id = $1", run_id))

    async with running_examples(idle_harness):
        run_id = await POLL.start(idle_harness, POLL)
        await until(skip_snooze, limit_s=180, poll_s=0.02)

    assert await idle_harness.row(_OUTCOME, run_id) == (POLL.status, POLL.results)
    assert await idle_harness.row(_POLLS) == (200, 199, 1, 21)
    assert not await idle_harness.value("SELECT count(*) FROM outbox WHERE type LIKE '%.retried'")
