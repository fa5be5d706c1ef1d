"""Deploys versions of an application to real queue workers, beside Temporal and the lanes."""

import json
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from textwrap import dedent
from typing import Any
from uuid import UUID

from runlane.work.kinds import ProcessLimits
from runlane.work.runner.programs import check_values, load_application
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import Runs, lanes
from tests.support.waiting import until
from tests.support.work.work_runner_harness import queue_worker

_PREAMBLE = """
import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import StrEnum
from uuid import UUID, uuid4
from pydantic import BaseModel, ConfigDict, Field, field_validator
from runlane_sdk import PermanentError, Workflow, current_step, task

VERSION = {version!r}

def note(*effect):
    with open({ledger!r}, "a") as ledger:
        print(json.dumps([VERSION, *effect], default=str), file=ledger)
"""

_IS_ONLINE = """
SELECT count(*) FROM worker_releases m JOIN release_workers USING (worker)
WHERE m.release = 'shop@' || $1 AND live_until > now()
"""
_REFUSAL = """
SELECT last_error FROM jobs j JOIN work_items w ON w.id = j.work_item_id
JOIN work_item_details d ON d.item_id = w.id
WHERE j.run_id = $1 AND w.status = 'runnable' AND 'shop@' || $2 = ANY (w.refused_by) AND w.failures = 0
"""


def change(source: str, *pairs: tuple[str, str]) -> str:
    """Return source code with each first text of a pair replaced by the second."""
    for old, new in pairs:
        assert old in source
        source = source.replace(old, new)
    return source


class Shop:
    """The application `shop`. Its code can call `note(...)` to record an effect with its `VERSION`."""

    def __init__(self, runs: Runs, folder: Path) -> None:
        self.runs = runs
        self.pool = runs.api.pool
        self._folder = folder
        self._ledger = folder / "ledger"
        self._ledger.touch()
        self._workers: dict[str, AsyncExitStack] = {}

    def write(self, version: str, source: str) -> Path:
        folder = self._folder / version
        folder.mkdir(exist_ok=True)
        preamble = _PREAMBLE.format(version=version, ledger=str(self._ledger))
        (folder / "shop.py").write_text(preamble + dedent(source))
        return folder

    async def serve(self, version: str, source: str | None = None, **options: Any) -> None:
        """Start a worker, which deploys its version if that is new, and wait until it is ready."""
        folder = self._folder / version if source is None else self.write(version, source)
        before = await self.pool.fetchval(_IS_ONLINE, version)
        settings: dict[str, Any] = {
            "work_apps": "shop",
            "work_app_dir": folder,
            "work_app_name": "shop",
            "drain_timeout_s": 30,
        }
        worker = queue_worker(self.runs.api.settings, release=version, **settings | options)
        await self._workers.setdefault(version, AsyncExitStack()).enter_async_context(worker)

        async def is_ready() -> bool:
            return bool(await self.pool.fetchval(_IS_ONLINE, version) > before)

        await until(is_ready)

    async def stop(self, *versions: str) -> None:
        """Stop the workers of these versions, or all workers."""
        for version in versions or list(self._workers):
            await self._workers.pop(version).aclose()

    async def replace(self, version: str, source: str) -> None:
        """Deploy a version, and leave no other worker."""
        await self.stop()
        await self.serve(version, source)

    async def check(self, source: str) -> list[tuple[str | None, str | None]]:
        """Return the step and the field of all that this code could not continue."""
        return sorted((each["step_id"], each["field"]) for each in await self.list_stranded(source))

    async def list_stranded(self, source: str) -> list[dict[str, Any]]:
        folder = self.write("candidate", source)
        for cached in folder.glob("__pycache__/*"):
            cached.unlink()
        program = await load_application(["shop"], folder, sys.executable, ProcessLimits(), "shop")
        code = {
            "application": "shop",
            "modules": ["shop"],
            "workflows": [each.model_dump(mode="json") for each in program.workflows],
            "tasks": {name: each.model_dump() for name, each in program.types.items()},
        }
        found = await self.runs.post("releases/check", **code)
        if not found["to_read"]:
            return list(found["stranded"])
        values = await self.runs.post("releases/check/values", **code, run_ids=found["to_read"])
        (file := folder / "runs.jsonl").write_text("".join(f"{json.dumps(run)}\n" for run in values["runs"]))
        unreadable = await check_values(program, ProcessLimits(), file)
        return [*found["stranded"], *(each | {"field": None} for each in unreadable)]

    async def roll_back(self, to: str) -> list[tuple[str | None, str | None]]:
        done = await self.runs.post("releases/rollback", application="shop", to=to)
        return sorted((each["step_id"], each["field"]) for each in done["check"]["stranded"])

    async def start(self, workflow: str = "order", until_step: str = "", **values: object) -> str:
        run_id: str = (await self.runs.post("runs", definition=workflow, input=values))["run_id"]
        if until_step:
            await self.runs.until_started(run_id, until_step)
        return run_id

    async def approve(self, run_id: str, step_id: str = "review") -> None:
        await self.runs.until_started(run_id, step_id)
        await self.runs.post(f"runs/{run_id}/steps/{step_id}/approve")

    async def finish(self, run_id: str) -> str:
        return str((await self.runs.finish(run_id))[0])

    async def until_refused(self, run_id: str, version: str) -> str:
        """Wait until a version has given back a step without counting a failure, and return its reason."""
        await until(lambda: self.pool.fetchval(_REFUSAL, UUID(run_id), version))
        return str(await self.pool.fetchval(_REFUSAL, UUID(run_id), version))

    @property
    def effects(self) -> list[list[Any]]:
        return [json.loads(line) for line in self._ledger.read_text().splitlines()]


@asynccontextmanager
async def open_shop(
    api: ApiHarness, caller: Caller, harness: RunHarness, folder: Path
) -> AsyncIterator[Shop]:
    harness = replace(harness, workspace_id=caller.workspace_id)
    async with lanes(harness):
        shop = Shop(Runs(api, caller, harness), folder)
        try:
            yield shop
        finally:
            await shop.stop()
