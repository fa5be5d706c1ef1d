"""A short work queue chaos run. `make chaos ARGS=--work` runs a full one."""

from pathlib import Path

import pytest

from runlane.local.embedded.fork_server import ForkServer
from tests.chaos.work_run import WorkPlan, run_work_chaos

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.invariant]


async def test_graph_completes_once_and_in_order_despite_worker_kills(
    tmp_path: Path, fork_server: ForkServer | None
) -> None:
    outcome = await run_work_chaos(tmp_path, WorkPlan(seed=1, items=500, kills=2, is_full=False), fork_server)

    assert outcome.problems == []
    assert outcome.kills == {"work-1": 1, "work-2": 1}
    assert outcome.attempts["done"] == 500
    assert outcome.attempts["expired"] > 0
