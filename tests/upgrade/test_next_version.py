"""An upgrade of `runlane up` to a next version, which is a copy of this one with three changes."""

import asyncio
import shutil
import sys
from pathlib import Path

import pytest

from runlane.maintenance.invariants import check
from runlane.maintenance.migrate import head
from tests.e2e.installation_client import build_release
from tests.e2e.versions import (
    SKIP_A_DAY,
    Version,
    create_environment,
    enqueue_for_tomorrow,
    read_commands,
    run_up,
    start_paused_scan,
    wait_for_completion,
)
from tests.support.paths import PACKAGES, ROOT
from tests.support.scanner.probe_servers import Reply, Request, WebServer, page, serve_http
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
        "        self._scans.start()\n",
        '        await workflow.sleep(0.01, summary="next")\n',  # No stored history has this command.
    ),
}
"""By file, an existing line and the code that the next version has before it."""

_FINDINGS = """
SELECT array_agg(a.value ORDER BY a.value) FROM finding_locations l JOIN assets a ON a.id = l.asset_id
JOIN vulnerabilities v ON v.id = l.finding_id WHERE v.check_id = 'exposed-next' AND l.status = 'open'
"""


def install_next_version(folder: Path) -> str:
    """Install the next version in a new virtual environment, and return its Python."""
    packages = create_environment(folder)
    for package in ("runlane", *PACKAGES):
        # Other test processes write bytecode to temporary files, which can vanish during the copy.
        shutil.copytree(ROOT / package, packages / package, ignore=shutil.ignore_patterns("*.pyc.*"))
    for name, text in NEW_FILES.items():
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


async def scan(version: Version, web: WebServer, mode: str) -> set[str]:
    """Scan a server, and return which of the two checks' paths were requested."""
    web.requests.clear()
    await version.scan(web, mode)
    return {OLD_PATH, NEW_PATH}.intersection(web.targets)


async def test_waiting_work_finishes_once_and_a_new_check_runs_after_an_upgrade(tmp_path: Path) -> None:
    folder, next_python = tmp_path / "state", install_next_version(tmp_path / "next")
    async with serve_http(leak_settings) as scanned, serve_http(leak_settings, host="127.0.0.2") as waiting:
        async with run_up(folder, sys.executable) as old:
            release = await old.start(build_release("release"))
            paused_scan, pause = await start_paused_scan(old, waiting)
            delayed = await enqueue_for_tomorrow(old)
            assert await scan(old, scanned, "--complete") == {OLD_PATH}
            assert await scan(old, scanned, "--changed") == set()
            await old.wait_for_run(release, "awaits approval")

        async with run_up(folder, next_python) as new:
            pool = new.pool
            assert await pool.fetchval("SELECT colour FROM work_items WHERE id = $1", delayed) == "red"

            assert await scan(new, scanned, "--changed") == {OLD_PATH, NEW_PATH}
            assert await pool.fetchval(_FINDINGS) == [scanned.host]
            assert (new.effects, waiting.targets.count(OLD_PATH)) == ({"release build": 1}, 0)

            (folder / restore_tasks.GO).touch()
            await new.post(f"/runs/{release}/steps/approve/approve")
            await asyncio.to_thread(new.api.delete, f"/v1/pauses/{pause}")
            await pool.execute(SKIP_A_DAY, delayed)

            await wait_for_completion(new, release)
            await wait_for_completion(new, paused_scan)
            assert "timer: next" in await read_commands(folder, release)
            assert await pool.fetch("SELECT loop, error FROM parked_units") == []
            (backup,) = (folder / "backups").iterdir()
            assert backup.name.startswith("before-upgrade-")
            await new.wait_for("SELECT status = 'done' FROM work_items WHERE id = $1", delayed)
            assert new.effects == {"release build": 1, "release deploy": 1, "delayed": 1}
            assert [waiting.targets.count(path) for path in (OLD_PATH, NEW_PATH)] == [1, 1]
            assert await pool.fetchval(_FINDINGS) == [scanned.host, waiting.host]
            async with pool.acquire() as conn:
                assert await check(conn, None, at_rest=False) == []
