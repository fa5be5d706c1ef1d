"""How long `runlane workflow check` takes for 10,000 open runs, with a key that can only read."""

import asyncio
import json
import os
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.installation import announce
from benchmarks.report import Bound
from benchmarks.waiting import TIMEOUT_S, wait_until
from runlane.cli.platform import PROCESSES, Platform
from runlane.db.connection import Pool
from runlane.registry.definitions.service import find_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.workspaces import api_keys
from runlane.workspaces.api_keys import NewKey, Permission

RUNS: Final = 10_000
EXECUTED: Final = 50
"""The runs that really execute. The others are copies of their rows, which are all that the check reads."""
MAX_CHECK_S: Final = 60.0
SETTINGS: Final = {"RUNLANE_WORK_APPS": "benchmarks.order_workflow", "RUNLANE_WORK_APP_NAME": "bench"}

_SOURCE: Final = Path(__file__).with_name("order_workflow.py").read_text()
_CHANGES: Final = {
    "a new optional field": ('price: int\n    coupon: str = ""', 0),
    "a changed type": ("price: float", 3 * RUNS),
}
"""What replaces `price: int`, and the number of steps that this strands."""

_COUNT_WAITING: Final = "SELECT count(*) = $1 FROM jobs WHERE step_id = 'review' AND status = 'in_progress'"
_COLUMNS: Final = """
SELECT string_agg(quote_ident(attname), ', ') FROM pg_attribute
WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
"""
_NAME_COPIES: Final = "SELECT array_agg(id), array_agg(uuidv7()) FROM job_histories, generate_series(2, $1)"
_COPY: Final = """
INSERT INTO {table} ({columns})
SELECT {columns} FROM (
  SELECT copy.* FROM unnest($1::uuid[], $2::uuid[]) AS c (original, id)
  JOIN {table} t ON t.{run_id} = c.original,
    replace(to_jsonb(t)::text, c.original::text, c.id::text) AS text,
    jsonb_populate_record(t, text::jsonb || {changes}) AS copy
  ORDER BY c.id) copied
"""
_TABLES: Final = (
    ("job_histories", "id", "'{}'"),
    ("run_steps", "run_id", "'{}'"),
    ("jobs", "run_id", "jsonb_build_object('id', uuidv7(), 'work_item_id', null)"),
)


async def measure(platform: Platform, pool: Pool) -> list[Bound]:
    await _fill(platform, pool)
    pepper = api_keys.check_pepper(platform.settings.key_pepper.get_secret_value())
    request = NewKey("check", platform.workspace_id, [Permission.RUNS_READ, Permission.WORK_ITEMS_READ])
    async with pool.acquire() as conn, conn.transaction():
        key = await api_keys.create_key(conn, request, pepper)
    bounds = []
    for name, (field, expected) in _CHANGES.items():
        began = time.monotonic()
        exit_code, found = await _check(platform, key.plaintext, _SOURCE.replace("price: int", field))
        seconds = time.monotonic() - began
        outcome = (found["runs"], found["total"], bool(exit_code))
        assert outcome == (RUNS, expected, bool(expected)), outcome
        bounds.append(Bound(f"checking {RUNS:,} open runs against {name}", seconds, MAX_CHECK_S, False, "s"))
    return bounds


async def _fill(platform: Platform, pool: Pool) -> None:
    async with pool.acquire() as conn:
        found = await find_definition(conn, platform.workspace_id, "order")
        request = StartRun(
            platform.workspace_id, found.definition, ScanOptions(), "order", release=found.release
        )
        for number in range(EXECUTED):
            lines = [{"product": f"product {each}", "price": number + each} for each in range(5)]
            async with conn.transaction():
                await start_run(conn, replace(request, input={"customer": str(number), "lines": lines}))
    await wait_until(lambda: pool.fetchval(_COUNT_WAITING, EXECUTED))
    # The other processes would give each copy a Temporal workflow.
    await asyncio.gather(*(platform.stack.stop_process(each) for each in PROCESSES if each != "api"))
    (copies,) = await pool.fetch(_NAME_COPIES, RUNS // EXECUTED)
    for table, run_id, changes in _TABLES:
        columns = await pool.fetchval(_COLUMNS, table)
        await pool.execute(
            _COPY.format(table=table, columns=columns, run_id=run_id, changes=changes),
            *copies,
            timeout=TIMEOUT_S,
        )
    announce(f"{RUNS:,} runs are open")


async def _check(platform: Platform, key: str, source: str) -> tuple[int | None, dict[str, object]]:
    """Run the command on this source code, and return its exit code and its report."""
    with tempfile.TemporaryDirectory() as folder:
        module = Path(folder, "benchmarks", "order_workflow.py")
        module.parent.mkdir()
        await asyncio.to_thread(module.write_text, source)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "runlane.cli", "workflow", "check", "--json"),
            cwd=folder,
            env={
                **os.environ,
                **SETTINGS,
                "RUNLANE_API_URL": platform.profile.api_url,
                "RUNLANE_API_KEY": key,
            },
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await process.communicate()
    return process.returncode, json.loads(output)
