"""Commands that inspect runs and jobs, against a real API."""

from pathlib import Path

import pytest

from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, served
from tests.support.cli import Terminal
from tests.support.registry.dispatched_run import dispatched_run
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]  # rows are changed without their events


async def test_operator_watches_a_run_from_plan_to_raw_result(
    api: ApiHarness, pool: Pool, tmp_path: Path
) -> None:
    async with api.caller("ours") as caller, served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        await terminal.run("target", "create", "lab.test")
        plan = await terminal.api(
            """POST runs?plan=true -f definition=domain_discovery -F 'scope={"targets": ["lab.test"]}'"""
        )
        run = await dispatched_run(pool, caller.workspace_id)
        why = await terminal.api("GET jobs/@last/pending-reasons")
        host = await enroll(pool, caller.workspace_id)
        (job,) = (await host.claim(run.dispatches[0], "key", 1)).jobs
        await host.stage(await host.delivery(run.dispatches[0], [(job, FakeResult(records=[{"n": 1}]))]))

        run_why = await terminal.run("run", "explain", "@last", "--json")
        attempts = await terminal.api("GET jobs/@last/attempts")
        errors = await terminal.api("GET jobs/@last/errors")
        raw = await terminal.api("GET jobs/@last/result")
        progress = await terminal.api("GET runs/@last/progress")
        await pool.execute("UPDATE jobs SET status = 'cancelled', completed_at = clock_timestamp()")
        tail = await terminal.run("job", "tail", str(job.job_id), "--json")
        listed = await terminal.run("run", "list", "--name", "TEST", "--since", "1h", "--json")

    assert (plan.code, why.code) == (0, 0)
    assert "no live worker for the toolset probe" in plan.out
    assert "no live worker for the toolset probe" in why.out
    assert '"groups":[]' in run_why.out  # its one job is in progress
    assert "test host" in attempts.out
    assert errors.json == {"items": []}
    assert raw.out == f'{{"job":"{job.job_id}","attempt":1,"records":[{{"n":1}}]}}'
    assert "only: no live worker for the toolset probe" in progress.out
    assert tail.out.splitlines()[-1] == '{"event":"end","status":"cancelled"}'
    assert listed.out.count('"id":') == 1
