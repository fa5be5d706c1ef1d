"""A short loss of replicas. `make chaos ARGS=--replicas` runs a full one, on Temporal's production server."""

from pathlib import Path

import pytest

from runlane.local.embedded.fork_server import ForkServer
from tests.chaos.replicas_run import run_replicas

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.invariant]


@pytest.mark.timeout(600)
async def test_replicas_share_task_steps_and_one_of_each_finishes_them(
    tmp_path: Path, fork_server: ForkServer | None
) -> None:
    outcome = await run_replicas(tmp_path, 48, {}, fork_server)

    assert outcome.endings == {"completed abc": 48}
    assert all(outcome.get_smaller_share(process) > 0 for process in outcome.work), outcome.work
