"""Tool options in a claim: the platform's values override the definition's."""

from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.registry.scan_jobs.claims import ClaimResult
from runlane.scanning.catalog import TOOLS
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.scanner.scan_host import FakeScanWorker, enroll

pytestmark = pytest.mark.integration

CONFIG = {"allow": ["0.0.0.0/0"], "timeout_s": 999_999, "sleep_ms": 10}
SHARE = "UPDATE workers SET tenancy = 'shared', workspace_id = NULL WHERE id = $1"


async def start_and_claim(host: FakeScanWorker) -> ClaimResult:
    """Start and claim a job whose definition tries to override platform options."""
    shape = RunShape(config=CONFIG)
    (dispatch_id,) = (await dispatched_run(host.pool, host.workspace_id, shape)).dispatches
    return await host.claim(dispatch_id, "key", 1)


async def test_definition_cannot_override_allowed_networks_or_timeout(pool: Pool, workspace_id: UUID) -> None:
    response = await start_and_claim(await enroll(pool, workspace_id))

    assert response.jobs
    assert dict(response.options) == {
        "allow": ["127.0.0.0/8"],
        "bound": False,
        "deny": [],
        "timeout_s": TOOLS["noop"].timeout_s,
        "sleep_ms": 10,
    }


async def test_shared_worker_does_not_receive_workspace_allowed_networks(
    pool: Pool, workspace_id: UUID
) -> None:
    host = await enroll(pool, workspace_id)
    await pool.execute(SHARE, host.worker_id)
    await pool.execute("UPDATE workspaces SET allow_shared = true")

    response = await start_and_claim(host)

    assert response.jobs
    assert response.options["allow"] == []


async def test_definition_can_lower_the_timeout(pool: Pool, workspace_id: UUID) -> None:
    host = await enroll(pool, workspace_id)
    (dispatch_id,) = (await dispatched_run(pool, workspace_id, RunShape(config={"timeout_s": 5}))).dispatches

    assert (await host.claim(dispatch_id, "key", 1)).options["timeout_s"] == 5
