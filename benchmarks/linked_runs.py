"""What a chain's runs cost as it gets longer, and whether a parent with many children holds up other runs."""

import asyncio
import statistics
import time
from collections.abc import Mapping
from typing import Final
from uuid import UUID

from temporalio.client import Client

from benchmarks import cpu, large
from benchmarks.installation import announce
from benchmarks.report import Bound
from runlane.bridge.bus.audit import AuditContext
from runlane.cli.platform import Platform
from runlane.core import names
from runlane.core.errors import Refused
from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.definitions.service import save_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions

CHILDREN: Final = 2_000
CHAIN_LENGTH: Final = 1_000
WINDOW: Final = 100
"""The number of consecutive runs whose cost is averaged, because a single run is too short to measure."""
MAX_COST_RATIO: Final = 1.2

_SHORT: Final = {
    "name": "short",
    "jobs": {"only": {"run": "task:bench.list_numbers", "config": {"count": 1}}},
}
_CHILD: Final = {
    "name": "child",
    "jobs": {"only": {"run": "task:bench.repeat_number", "arguments": {"number": "$input.number"}}},
}
_PARENT: Final = {
    "name": "parent",
    "jobs": {
        "list": {"run": "task:bench.list_inputs", "config": {"count": CHILDREN}},
        "each": {"run": "child", "for_each": "list", "config": {"workflow": "child", "result": "only"}},
        "count": {"run": "task:bench.count_numbers", "needs": ["each"]},
    },
}
_CHAIN: Final = {
    "name": "chain",
    "repeat": {"step": "again", "burst": 2 * CHAIN_LENGTH},
    "jobs": {"again": {"run": "task:bench.count_down", "arguments": {"left": "$input.left"}}},
}

_IS_CLOSED: Final = "SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1"
_ITERATION: Final = "SELECT iteration FROM job_histories WHERE chain_id = $1 ORDER BY id DESC LIMIT 1"
_COUNT_CHILDREN: Final = "SELECT count(*) FROM job_histories WHERE parent_id = $1"
_COUNT_RESULTS: Final = "SELECT result FROM jobs WHERE run_id = $1 AND step_id = 'count'"
_SET_LIMIT: Final = "UPDATE workspaces SET max_open_workflows = $2 WHERE id = $1"


async def measure(platform: Platform, pool: Pool, client: Client) -> list[Bound]:
    return [*await _measure_chain(platform, pool), *await _measure_children(platform, pool, client)]


async def _start(platform: Platform, pool: Pool, document: Mapping[str, object], **values: int) -> UUID:
    request = StartRun(
        platform.workspace_id, parse_definition(document), ScanOptions(), "linked runs", input=values
    )
    async with pool.acquire() as conn, conn.transaction():
        return (await start_run(conn, request)).run_id


async def _measure_chain(platform: Platform, pool: Pool) -> list[Bound]:
    async def reach(chain_id: UUID, iteration: int) -> tuple[int, float]:
        async with asyncio.timeout(large.TIMEOUT_S):
            while (reached := await pool.fetchval(_ITERATION, chain_id)) < iteration:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        return reached, sum(cpu.spent(platform.stack).values())

    async def measure_run_ms(chain_id: UUID, iteration: int) -> float:
        first, before_s = await reach(chain_id, iteration)
        last, after_s = await reach(chain_id, iteration + WINDOW)
        return 1_000 * (after_s - before_s) / (last - first)

    await reach(await _start(platform, pool, _CHAIN, left=WINDOW), WINDOW)  # Warms up all processes.
    chain_id = await _start(platform, pool, _CHAIN, left=CHAIN_LENGTH + WINDOW)
    early_ms = await measure_run_ms(chain_id, 10)
    late_ms = await measure_run_ms(chain_id, CHAIN_LENGTH)
    announce(
        f"A chain's run costs {early_ms:.0f} ms of CPU from its 10th, and {late_ms:.0f} from its 1,000th"
    )
    name = "CPU of a chain's 1,000th run ÷ that of its 10th"
    return [Bound(name, late_ms / early_ms, MAX_COST_RATIO, False, "×", is_timed=True)]


async def _time_short_run(platform: Platform, pool: Pool) -> float:
    began = time.monotonic()
    run_id = await _start(platform, pool, _SHORT)
    while not await pool.fetchval(_IS_CLOSED, run_id):  # noqa: ASYNC110  # polling
        await asyncio.sleep(0.02)
    return time.monotonic() - began


async def _measure_children(platform: Platform, pool: Pool, client: Client) -> list[Bound]:
    """Short runs compete with the first half of the children. For the second half, the workspace is full."""
    async with pool.acquire() as conn, conn.transaction():
        await save_definition(
            conn, platform.workspace_id, parse_definition(_CHILD), AuditContext(may_enqueue=True)
        )
    alone_s = statistics.median([await _time_short_run(platform, pool) for _ in range(10)])
    began = time.monotonic()
    run_id = await _start(platform, pool, _PARENT)
    beside_s = []
    async with asyncio.timeout(large.TIMEOUT_S):
        while await pool.fetchval(_COUNT_CHILDREN, run_id) < CHILDREN // 2:
            beside_s.append(await _time_short_run(platform, pool))
            await asyncio.sleep(1)
        await pool.execute(_SET_LIMIT, platform.workspace_id, 1)
        is_full = await _is_refused(platform, pool)
        while not await pool.fetchval(_IS_CLOSED, run_id):  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.2)
    seconds = time.monotonic() - began
    results, in_place = await pool.fetchval(_COUNT_RESULTS, run_id)
    children = await pool.fetchval(_COUNT_CHILDREN, run_id)
    query = f"WorkflowId = '{names.run_workflow_id(run_id)}'"
    lengths = [each.history_length async for each in client.list_workflows(query)]
    violations = await large.find_violations(platform, pool)
    announce(f"A parent with {CHILDREN:,} children: {seconds:.0f} s; events of its histories: {lengths}")
    announce(
        f"A short run takes {alone_s:.2f} s alone. Beside the children, its median is "
        f"{statistics.median(beside_s):.2f} s and its maximum {max(beside_s):.2f} s"
    )
    wrong = abs(children - CHILDREN) + abs(results - CHILDREN) + results - in_place
    return [
        Bound("children: lost, repeated or out of order", wrong, 0, False, ""),
        Bound("children: other runs admitted to the full workspace", int(not is_full), 0, False, ""),
        Bound("children: invariant violations", len(violations), 0, False, ""),
    ]


async def _is_refused(platform: Platform, pool: Pool) -> bool:
    try:
        await _start(platform, pool, _SHORT)
    except Refused as error:
        return error.code == "run.too_many_open"
    return False
