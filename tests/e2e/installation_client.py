"""Starting and watching runs in an installation whose queue worker has `restore_tasks`."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from runlane.cli.client import ApiClient
from runlane.db.connection import Pool
from tests.support.paths import ROOT
from tests.support.servers.sources import stack_environment
from tests.support.waiting import until
from tests.support.work import restore_tasks

LIMIT_S = 120


def task_environment(folder: Path) -> dict[str, str]:
    """Return the environment of an installation that has the tasks and keeps their journal in `folder`."""
    return stack_environment() | {
        "RUNLANE_WORK_APPS": restore_tasks.__name__,
        "RUNLANE_WORK_APP_DIR": str(ROOT),
        "RESTORE_FOLDER": str(folder),
    }


def build_release(name: str) -> dict[str, object]:
    def task(function: str, **step: object) -> dict[str, object]:
        return {"run": f"task:restore.{function}", "config": {"name": f"{name} {function}"}, **step}

    jobs = {
        "build": task("build"),
        "approve": {"run": "approval", "needs": ["build"]},
        "deploy": task("deploy", needs=["approve"]),
        "discard": task("discard", undoes="build"),
    }
    return {"name": name, "jobs": jobs}


@dataclass
class InstallationClient:
    folder: Path
    api: ApiClient
    pool: Pool

    @property
    def effects(self) -> Counter[str]:
        path = self.folder / restore_tasks.JOURNAL
        return Counter(path.read_text().splitlines() if path.exists() else [])

    async def post(self, path: str, **body: object) -> Any:
        return await asyncio.to_thread(self.api.post, f"/v1{path}", body)

    async def start(self, definition: object, **body: object) -> str:
        return str((await self.post("/runs", definition=definition, **body))["run_id"])

    async def wait_for(self, statement: str, *arguments: object) -> None:
        await until(lambda: self.pool.fetchval(statement, *arguments), LIMIT_S)

    async def wait_for_run(self, run_id: str, state: str) -> None:
        """Wait until a run has a status, or a blocked reason that contains it."""
        matches = "SELECT status = $2 OR blocked_reasons::text ~ $2 FROM job_histories WHERE id = $1"
        await self.wait_for(matches, run_id, state)
