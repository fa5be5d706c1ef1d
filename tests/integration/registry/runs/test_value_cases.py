"""The test runner and the server give drawn values, inputs and definitions the same verdicts and results."""

import asyncio
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from runlane_sdk import Client
from runlane_sdk.testing import runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.paths import ROOT
from tests.support.registry.applications import ServerClient, register_application
from tests.support.registry.examples import serving
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import lanes
from tests.support.registry.value_cases import Case, draw_cases
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("runlane_queue")]

APPLICATION = """
import sys
sys.path.append({root!r})
from tests.support.registry.value_cases import draw_cases, prices, show
draw_cases({seeds!r})
"""


async def compare(flow: Flow, folder: Path, seeds: range, *, has_temporal: bool) -> set[str]:
    """Play the cases in both runners, and return the statuses that occurred."""
    cases = draw_cases(seeds)
    offline = {}
    for seed, case in cases.items():
        case.start(Client())
        offline[seed] = case.read()
    (folder / "drawn.py").write_text(APPLICATION.format(root=str(ROOT), seeds=seeds))

    live = await play_on_server(flow, folder, cases, has_temporal=has_temporal)

    assert not {seed: (offline[seed], live[seed]) for seed in seeds if offline[seed] != live[seed]}
    return {each["status"] for each in live.values()}


async def play_on_server(
    flow: Flow, folder: Path, cases: Mapping[int, Case], *, has_temporal: bool
) -> dict[int, dict[str, Any]]:
    harness = flow.runs.harness
    client = ServerClient(flow.runs.caller)
    program = await register_application(flow, "drawn", folder)

    async def has_ended() -> bool:
        if not has_temporal:
            await flow.advance()
        return bool(await harness.pool.fetchval("SELECT closed_at FROM job_histories WHERE id = $1", flow.id))

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(serving(harness, program))
        if has_temporal:
            await stack.enter_async_context(harness.workers())
            await stack.enter_async_context(lanes(harness))
        for case in cases.values():
            await asyncio.to_thread(case.start, client)
        for case in cases.values():
            if case.run:
                flow.id = str(case.run.id)
                await until(has_ended)
    return {seed: await asyncio.to_thread(case.read) for seed, case in cases.items()}


async def test_some_cases_end_the_same_with_a_real_worker(flow: Flow, tmp_path: Path) -> None:
    assert await compare(flow, tmp_path, range(15), has_temporal=False) >= {"completed", "refused"}


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 1_000, 100))
async def test_cases_end_the_same_without_temporal(flow: Flow, tmp_path: Path, first: int) -> None:
    statuses = await compare(flow, tmp_path, range(first, first + 100), has_temporal=False)

    assert statuses == {"completed", "failed", "refused"}


@pytest.mark.slow
@pytest.mark.ci
async def test_cases_end_the_same_on_real_servers(flow: Flow, tmp_path: Path) -> None:
    statuses = await compare(flow, tmp_path, range(1_000, 1_050), has_temporal=True)

    assert statuses == {"completed", "failed", "refused"}
