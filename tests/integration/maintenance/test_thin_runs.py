"""Retention reduces an old run to a thin row, which still answers for its key and outcome."""

from functools import partial
from unittest.mock import Mock
from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.maintenance import compaction, thin_runs
from runlane.maintenance.model import SWEEPS, SweepPart
from runlane.registry.runs.rerun import rerun_run
from runlane.work.applications import register_kinds
from runlane_sdk import InvalidInput
from runlane_sdk.models import Run
from tests.support.api_harness import ApiHarness, Caller
from tests.support.cli import Terminal
from tests.support.console.client import links_of, signed_in, text_of
from tests.support.guards import Race, commit, race
from tests.support.registry.manual_runs import Flow
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.task_steps import KINDS, Runs, echo

# The jobs' IDs are backdated, so they no longer match their events.
pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]

ORDER = {
    "definition": {"name": "order", "jobs": {"pay": echo(), "ship": echo("pay")}},
    "key": "order-7",
    "input": {"value": "Ada"},
}
PAST_RETENTION = "past their retention period"


@pytest.fixture
async def flow(api: ApiHarness, caller: Caller) -> Flow:
    async with api.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, "fake")
    return Flow(Runs(api, caller, Mock()))


async def run_order(flow: Flow, status: str) -> None:
    flow.id = (await flow.runs.post("runs", **ORDER))["run_id"]
    await flow.complete("receipt")
    await (flow.complete() if status == "completed" else flow.crash())
    await flow.advance()


async def sweep_after(days: int, pool: Pool, sweeps: SweepHarness) -> list[str]:
    """Sweep as if all that has ended had done so `days` ago, and return the thin runs."""
    await pool.execute(f"""
UPDATE job_histories SET closed_at = now() - interval '{days} days' WHERE closed_at IS NOT NULL;
DELETE FROM job_error_logs;
UPDATE jobs SET id = uuidv7(interval '-{days} days'), completed_at = now() - interval '{days} days'
WHERE completed_at IS NOT NULL""")  # noqa: S608
    for part in SWEEPS["jobs"].parts:
        assert not (await sweeps.sweep(part)).failed
    rows = await pool.fetch("SELECT id::text FROM job_histories WHERE thinned_at IS NOT NULL ORDER BY id")
    return [row[0] for row in rows]


@pytest.mark.parametrize(("status", "text"), [("completed", "Completed."), ("failed", "Failed steps: ship.")])
async def test_thin_run_answers_for_its_key_and_outcome(
    flow: Flow, pool: Pool, sweeps: SweepHarness, status: str, text: str
) -> None:
    http = flow.runs.caller.http
    await run_order(flow, status)

    assert await sweep_after(179, pool, sweeps) == []
    assert await sweep_after(181, pool, sweeps) == [flow.id]

    assert await pool.fetchval("SELECT count(*) FROM run_steps") == 0
    assert not await pool.fetchval("SELECT h::text ~ 'Ada|steps.echo' FROM job_histories h")
    again = await flow.runs.post("runs?reuse=true", **ORDER)
    assert (again["run_id"], again["status"]) == (flow.id, status)
    other = await http.post("/v1/runs?reuse=true", json=ORDER | {"input": {}})
    assert other.json()["code"] == "run.input_differs"
    assert [each["id"] for each in (await http.get("/v1/runs?key=order-7")).json()["items"]] == [flow.id]
    assert (await http.get(f"/v1/runs/{flow.id}/progress")).json()["status"] == status
    assert (await http.get(f"/v1/runs/{flow.id}/steps/pay/results")).json()["code"] == "step.pruned"
    run = Run.model_validate(await flow.runs.get(flow.id))
    assert run.status_text.startswith(text)
    assert run.causes == ([text] if status == "failed" else [])
    with pytest.raises(InvalidInput, match=PAST_RETENTION):
        run.get_step("pay")
    for response in (await flow.post("rerun"), await flow.post("rerun", from_step="pay")):
        assert (response.status_code, response.json()["code"]) == (409, "run.pruned")


@pytest.mark.slow
@pytest.mark.parametrize("status", ["completed", "failed"])
async def test_console_and_cli_say_why_a_thin_run_has_no_steps(
    flow: Flow, pool: Pool, sweeps: SweepHarness, terminal: Terminal, status: str
) -> None:
    await run_order(flow, status)
    await sweep_after(181, pool, sweeps)

    async with signed_in(flow.runs.api, flow.runs.caller.workspace_id) as console:
        page = await console.open(f"/runs/{flow.id}")
    outputs = [await terminal.run("run", verb, flow.id) for verb in ("show", "explain", "logs")]

    assert PAST_RETENTION in text_of(page)
    assert not [link for link in links_of(page) if "rerun" in link]
    for output in outputs:
        assert PAST_RETENTION in " ".join((output.out + output.err).split())


async def test_run_keeps_everything_until_its_owed_undo_is_settled(
    flow: Flow, pool: Pool, sweeps: SweepHarness
) -> None:
    await flow.start(pay=echo(), ship=echo("pay"), refund={"run": "task:steps.echo", "undoes": "pay"})
    await flow.complete("receipt")
    await flow.crash()
    await flow.crash()
    assert await flow.state() == ("failed", ["refund"])

    assert await sweep_after(181, pool, sweeps) == []
    assert (await flow.runs.results(flow.id))["pay"] == "receipt"

    await flow.runs.post(f"runs/{flow.id}/steps/refund/settle", reason="Refunded by hand")
    assert await sweep_after(181, pool, sweeps) == [flow.id]


async def test_work_items_stay_as_long_as_the_jobs_of_their_run(
    flow: Flow, pool: Pool, sweeps: SweepHarness
) -> None:
    async def count_kept() -> object:
        await pool.execute("UPDATE work_items SET ended_at = ended_at - interval '200 days'")
        await sweeps.sweep(SweepPart.OLD_ROWS)
        return await pool.fetchval("SELECT count(ended_at) FROM work_items")

    await flow.start(pay=echo(), ship=echo("pay"), refund={"run": "task:steps.echo", "undoes": "pay"})
    await flow.complete("receipt")
    await flow.advance()
    assert await count_kept() == 1

    await flow.crash()
    await flow.crash()
    assert await flow.state() == ("failed", ["refund"])
    assert await count_kept() == 3

    await flow.runs.post(f"runs/{flow.id}/steps/refund/settle", reason="Refunded by hand")
    assert await count_kept() == 3

    await sweep_after(181, pool, sweeps)
    assert await count_kept() == 0


@pytest.mark.parametrize("has_tasks", [True, False])
async def test_run_expires_only_after_a_rerun_that_was_starting(
    flow: Flow, pool: Pool, sweeps: SweepHarness, has_tasks: bool
) -> None:
    if has_tasks:
        await run_order(flow, "failed")
    else:
        await flow.start(gate={"run": "approval"})
        await flow.post("cancel")
        await flow.advance()
    run_id = UUID(flow.id)
    expire = partial(compaction.prune_runs, run_ids=[run_id], days=0)
    if not has_tasks:  # It can still be rerun as a whole, until it is thin.
        await commit(pool, expire)
        expire = partial(thin_runs.thin_runs, run_ids=[run_id])
    rerun = partial(
        rerun_run,
        workspace_id=flow.runs.caller.workspace_id,
        run_id=run_id,
        audit=AuditContext(may_enqueue=True),
    )

    assert await race(pool, rerun, expire) == Race([], has_waited=True)

    successor = (await flow.runs.get(flow.id))["successor_id"]
    await flow.runs.post(f"runs/{successor}/cancel", reason="test")
    assert await sweep_after(181, pool, sweeps) == [successor]
    assert await sweep_after(181, pool, sweeps) == [flow.id, successor]
