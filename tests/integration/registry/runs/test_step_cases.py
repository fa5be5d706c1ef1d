"""A sample of the step graph's random cases, on Temporal, the work queue and the API."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from random import Random
from typing import Any
from uuid import UUID

import pytest

from runlane.registry.lifecycle.states import RunStatus, StepStatus
from runlane.registry.lifecycle.step_graph import decide_run_end, ready_steps, unreachable_steps
from runlane.registry.runs.lookups import load_steps
from runlane.work.applications import register_kinds
from runlane.work.claims import claim_items
from runlane.work.model import ClaimRef, WorkClaimRequest
from runlane.work.states import SKIPPED
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.step_cases import Case, ModelEngine, Outcome, Statuses
from tests.support.registry.task_steps import KINDS, Runs, lanes
from tests.support.waiting import until
from tests.support.work.work_queue_harness import QueueHarness

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SEEDS = range(8)

_CLAIM = WorkClaimRequest("fake", {"general": 100}, {each.name: timedelta(minutes=5) for each in KINDS})
_UNSTARTED = """
SELECT count(*) FROM run_steps s WHERE run_id = $1 AND status = 'running' AND NOT EXISTS (
  SELECT FROM jobs j WHERE (run_id, step_id) = ($1, s.step_id) AND status = 'in_progress')
"""
_ITEM = "SELECT work_item_id FROM jobs WHERE run_id = $1 AND step_id = $2"
_HAS_ENDED = "SELECT closed_at IS NOT NULL FROM run_steps WHERE run_id = $1 AND step_id = $2"


class RealEngine:
    """Plays a case through the API. `claimed` has the items that any engine's claim has taken."""

    def __init__(self, runs: Runs, claimed: dict[object, ClaimRef]) -> None:
        self._runs, self._claimed, self._run_id = runs, claimed, ""
        self._queue = QueueHarness(runs.harness.pool, runs.harness.workspace_id)

    async def start(self, jobs: dict[str, Any]) -> None:
        self._run_id = await self._runs.start(jobs)

    async def settle(self) -> tuple[RunStatus, Statuses]:
        await until(self._is_settled)
        run = await self._runs.get(self._run_id)
        status = RunStatus(run["status"]) if run["closed_at"] else RunStatus.RUNNING
        return status, {step["step_id"]: StepStatus(step["status"]) for step in run["steps"]}

    async def _is_settled(self) -> bool:
        async with self._runs.api.pool.acquire() as conn:
            async with conn.transaction():
                self._claimed |= {item.ref.id: item.ref for item in await claim_items(conn, _CLAIM)}
            steps = await load_steps(conn, UUID(self._run_id))
            if decide_run_end(steps):
                return bool(
                    await conn.fetchval("SELECT closed_at FROM job_histories WHERE id = $1", self._run_id)
                )
            return not (
                ready_steps(steps)
                or unreachable_steps(steps)
                or await conn.fetchval(_UNSTARTED, self._run_id)
            )

    async def finish(self, step_id: str, outcome: Outcome) -> None:
        if item_id := await self._runs.harness.value(_ITEM, self._run_id, step_id):
            await until(lambda: item_id in self._claimed)
            ref = self._claimed[item_id]
            if outcome == "complete":
                await self._queue.complete(ref)
            else:
                await self._queue.fail(ref, reason=SKIPPED if outcome == "skip" else "permanent")
        else:
            verb = "approve" if outcome == "complete" else "refuse"
            await self._runs.post(f"runs/{self._run_id}/steps/{step_id}/{verb}")
        await self._runs.harness.until(_HAS_ENDED, self._run_id, step_id)

    async def cancel(self, *, is_timeout: bool) -> list[str] | None:
        assert not is_timeout
        answer = (await self._runs.caller.http.post(f"/v1/runs/{self._run_id}/cancel")).json()
        return None if answer.get("code") == "run.finishing" else list(answer["clean_up"])

    async def cancel_step(self, step_id: str) -> None:
        await self._runs.post(f"runs/{self._run_id}/steps/{step_id}/cancel")

    async def rerun(self, from_step: str | None, *, failed: bool) -> str | None:
        body = {"from_step": from_step, "failed": failed}
        response = await self._runs.caller.http.post(f"/v1/runs/{self._run_id}/rerun", json=body)
        if not response.is_success:
            return str(response.json()["code"])
        self._run_id = response.json()["run_id"]
        return None


async def test_real_runs_pass_through_the_same_states_as_the_model(
    api: ApiHarness, caller: Caller, idle_harness: RunHarness
) -> None:
    runs = Runs(api, caller, replace(idle_harness, workspace_id=caller.workspace_id))
    claimed: dict[object, ClaimRef] = {}
    async with api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "fake")

    async with runs.harness.workers(), lanes(runs.harness):
        traces = await asyncio.gather(*(Case(Random(seed)).play(RealEngine(runs, claimed)) for seed in SEEDS))

    for seed, trace in zip(SEEDS, traces, strict=True):
        assert trace == await Case(Random(seed)).play(ModelEngine()), seed
