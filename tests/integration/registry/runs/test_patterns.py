"""The workflows in `examples/patterns` run on real servers."""

import pytest

from tests.support.registry.examples import EXAMPLES, FOLDER, running_examples
from tests.support.registry.run_harness import RunHarness

pytestmark = [pytest.mark.integration, pytest.mark.slow]

_OUTCOME = """
SELECT h.status, jsonb_object_agg(s.step_id, CASE WHEN j.id IS NULL THEN to_jsonb(s.status) ELSE j.result END)
FROM job_histories h JOIN run_steps s ON s.run_id = h.id
LEFT JOIN jobs j ON (j.run_id, j.step_id, j.subject_id, j.status) = (h.id, s.step_id, h.id, 'completed')
WHERE h.id = $1 GROUP BY h.id
"""


async def test_each_example_ends_as_described(idle_harness: RunHarness) -> None:
    assert {path.stem for path in FOLDER.glob("*.py")} == {each.name for each in EXAMPLES}

    async with running_examples(idle_harness):
        outcomes = {
            each.name: await idle_harness.row(_OUTCOME, await each.play(idle_harness)) for each in EXAMPLES
        }

    assert outcomes == {each.name: (each.status, each.results) for each in EXAMPLES}
