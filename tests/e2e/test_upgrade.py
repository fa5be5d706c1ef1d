"""An upgrade of `runlane up` to a next version, which is a copy of this one with three changes."""

import asyncio
import shutil
import sys
import sysconfig
import venv
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from uuid import UUID

import pytest
from temporalio.client import Client as Temporal

from runlane.cli.client import PROFILE_FILE, ApiClient, ClientProfile, read_profile
from runlane.cli.packages import PACKAGES
from runlane.core import names
from runlane.db.connection import open_pool
from runlane.local.embedded.urls import running_environment
from runlane.maintenance.invariants import check
from runlane.maintenance.migrate import head
from runlane_sdk import Client
from tests.e2e.commands import find_processes, run_command
from tests.e2e.installation_client import LIMIT_S, InstallationClient, build_release, task_environment
from tests.replay.description import describe
from tests.support.paths import ROOT
from tests.support.scanner.probe_servers import Reply, Request, WebServer, page, serve_http
from tests.support.waiting import until
from tests.support.work import restore_tasks

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

NEXT_VERSION = "99.0.0"
OLD_PATH, NEW_PATH = "/.env", "/settings.next"
"""Requested by a check of this version, and by the one that the next version adds."""

NEW_FILES = {
    f"runlane-{NEXT_VERSION}.dist-info/METADATA": f"Name: runlane\nVersion: {NEXT_VERSION}\n",
    "migrations/versions/next.py": f"""
from migrations.sql import execute

revision = "next"
down_revision = "{head()}"

def upgrade():
    for table in ("vulnerabilities", "job_histories", "jobs", "work_items"):
        execute(f"ALTER TABLE {{table}} ADD COLUMN colour text NOT NULL DEFAULT 'red'")
""",
    "runlane/scanning/tools/checks/catalog/exposed-files/exposed-next.yaml": f"""
id: exposed-next
name: Exposed settings
severity: critical
description: The web server exposes its settings.
remediation: Delete the file.
http: {{paths: [{NEW_PATH}], detector: env}}
""",
}
INSERTIONS = {
    "runlane/db/tables/inventory.py": (
        '    nullable("severity_override", sa.Text),\n',
        """    required("colour", sa.Text, default="'red'"),\n""",
    ),
    "workflows/run.py": (
        "        self._dispatcher.start_task(self._dispatcher.finalize_forever())\n",
        '        if workflow.patched("next"):\n            await workflow.sleep(0.01, summary="next")\n',
    ),
}
"""By file, an existing line and the code that the next version has before it."""

_COMPLETIONS = "SELECT count(*) FROM outbox WHERE type = 'workflow.run.completed' AND data ->> 'run_id' = $1"
_SKIP_A_DAY = "UPDATE work_items SET run_after = run_after - interval '1 day' WHERE id = $1"
_FINDINGS = """
SELECT array_agg(a.value ORDER BY a.value) FROM finding_locations l JOIN assets a ON a.id = l.asset_id
JOIN vulnerabilities v ON v.id = l.finding_id WHERE v.check_id = 'exposed-next' AND l.status = 'open'
"""


def install_next_version(folder: Path) -> str:
    """Create a virtual environment that borrows the dependencies of this one, and return its Python.

    `PYTHONPATH` would not do, because the processes that run the checks do not inherit it.
    """
    venv.create(folder, symlinks=True)
    for program in Path(sysconfig.get_path("scripts")).iterdir():  # Some are embedded servers.
        if not (link := folder / "bin" / program.name).exists():
            link.symlink_to(program)
    (packages,) = folder.glob("lib/*/site-packages")
    borrowed = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    for package in ("runlane", *PACKAGES):
        # Other test processes write bytecode to temporary files, which can vanish during the copy.
        shutil.copytree(ROOT / package, packages / package, ignore=shutil.ignore_patterns("*.pyc.*"))
    for name, text in (NEW_FILES | {"dependencies.pth": borrowed}).items():
        (packages / name).parent.mkdir(exist_ok=True)
        (packages / name).write_text(text)
    for name, (line, code) in INSERTIONS.items():
        before, after = (packages / name).read_text().split(line)
        (packages / name).write_text(before + code + line + after)
    return str(folder / "bin/python")


def leak_settings(request: Request) -> Reply:
    if request.target == NEW_PATH:
        return Reply(b"APP_ENV=production\nDB_PASSWORD=example\n")
    return page("<title>Shop</title>") if request.target == "/" else Reply(status=404)


@dataclass
class Version(InstallationClient):
    """A version that is running on the state directory."""

    python: str
    profile: ClientProfile

    async def scan(self, web: WebServer, mode: str) -> set[str]:
        """Scan a server, and return which of the two checks' paths were requested."""
        web.requests.clear()
        arguments = (web.host, "--ports", str(web.port), "--no-external", mode)
        result = await run_command(self.folder, "scan", *arguments, python=self.python)
        assert result.code == 0, result.out + result.err
        return {OLD_PATH, NEW_PATH}.intersection(web.targets)


@asynccontextmanager
async def run_up(folder: Path, python: str) -> AsyncIterator[Version]:
    run = partial(run_command, folder, env=task_environment(folder), python=python)
    try:
        up = await run("up", "--detach", "--allow", "127.0.0.0/30")
        assert up.code == 0, up.err
        profile = read_profile(folder / PROFILE_FILE)
        assert profile is not None
        url = running_environment(folder)["RUNLANE_DATABASE_SYSTEM_URL"]
        async with await open_pool(url, size=1, name="test") as pool:
            with ApiClient(profile) as api:
                yield Version(folder, api, pool, python, profile)
    finally:
        await run("down")
    await until(lambda: not find_processes(folder))


async def start_paused_scan(client: InstallationClient, web: WebServer) -> tuple[str, str]:
    """Return the IDs of a scan that has found a site, and of the pause that holds back its checks."""
    jobs = {
        "ports": {"run": "portprobe", "config": {"ports": str(web.port)}},
        "http": {"run": "webprobe", "needs": ["ports"]},
        "gate": {"run": "approval", "needs": ["http"]},  # Gives the pause time to begin.
        "checks": {"run": "webcheck", "needs": ["http", "gate"]},
    }
    target = (await client.post("/targets", value=web.host))["id"]
    run_id = await client.start({"name": "scan", "jobs": jobs}, scope={"targets": [target]})
    await client.wait_for_run(run_id, "awaits approval")
    pause = await client.post("/pauses", scope={"targets": [target]})
    await client.post(f"/runs/{run_id}/steps/gate/approve")
    await client.wait_for("SELECT 1 FROM jobs WHERE run_id = $1 AND step_id = 'checks'", run_id)
    return run_id, pause["id"]


async def enqueue_for_tomorrow(version: Version) -> UUID:
    with Client(version.profile.api_url, version.profile.api_key) as sdk:
        later = restore_tasks.build.using(sdk).using(delay=timedelta(days=1))
        return (await asyncio.to_thread(later.enqueue, "delayed")).id


async def read_commands(folder: Path, run_id: str) -> tuple[str, ...]:
    """Describe the commands of a run's latest workflow, which must have had no trouble with replaying."""
    temporal = await Temporal.connect(running_environment(folder)["RUNLANE_TEMPORAL_ADDRESS"])
    history = await temporal.get_workflow_handle(names.run_workflow_id(UUID(run_id))).fetch_history()
    failures = [event.workflow_task_failed_event_attributes.failure.message for event in history.events]
    assert [message for message in failures if "nondetermin" in message.lower()] == []
    return describe(history)


async def wait_for_completion(version: Version, run_id: str) -> None:
    """Wait for a run that the previous version started, and check that its workflow kept the old path."""

    async def is_closed() -> bool:
        assert "patch next" not in await read_commands(version.folder, run_id)
        return bool(await version.pool.fetchval("SELECT closed_at FROM job_histories WHERE id = $1", run_id))

    await until(is_closed, LIMIT_S, poll_s=0.3)
    assert await version.pool.fetchval(_COMPLETIONS, run_id) == 1


async def test_waiting_work_finishes_once_and_a_new_check_runs_after_an_upgrade(tmp_path: Path) -> None:
    folder, next_python = tmp_path / "state", install_next_version(tmp_path / "next")
    async with serve_http(leak_settings) as scanned, serve_http(leak_settings, host="127.0.0.2") as waiting:
        async with run_up(folder, sys.executable) as old:
            release = await old.start(build_release("release"))
            paused_scan, pause = await start_paused_scan(old, waiting)
            delayed = await enqueue_for_tomorrow(old)
            assert await old.scan(scanned, "--complete") == {OLD_PATH}
            assert await old.scan(scanned, "--changed") == set()
            await old.wait_for_run(release, "awaits approval")

        async with run_up(folder, next_python) as new:
            pool = new.pool
            assert await pool.fetchval("SELECT colour FROM work_items WHERE id = $1", delayed) == "red"

            assert await new.scan(scanned, "--changed") == {OLD_PATH, NEW_PATH}
            assert await pool.fetchval(_FINDINGS) == [scanned.host]
            newest = await pool.fetchval("SELECT id::text FROM job_histories ORDER BY id DESC LIMIT 1")
            assert "patch next" in await read_commands(folder, newest)
            assert (new.effects, waiting.targets.count(OLD_PATH)) == ({"release build": 1}, 0)

            (folder / restore_tasks.GO).touch()
            await new.post(f"/runs/{release}/steps/approve/approve")
            await asyncio.to_thread(new.api.delete, f"/v1/pauses/{pause}")
            await pool.execute(_SKIP_A_DAY, delayed)

            await wait_for_completion(new, release)
            await wait_for_completion(new, paused_scan)
            await new.wait_for("SELECT status = 'done' FROM work_items WHERE id = $1", delayed)
            assert new.effects == {"release build": 1, "release deploy": 1, "delayed": 1}
            assert [waiting.targets.count(path) for path in (OLD_PATH, NEW_PATH)] == [1, 1]
            assert await pool.fetchval(_FINDINGS) == [scanned.host, waiting.host]
            async with pool.acquire() as conn:
                assert await check(conn, None, at_rest=False) == []
