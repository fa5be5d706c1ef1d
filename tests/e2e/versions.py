"""Running different versions of Runlane on one state directory, and leaving work for the next."""

import asyncio
import shutil
import subprocess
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
from temporalio.client import WorkflowHistory

from deploy.dist import UV
from runlane.cli.client import PROFILE_FILE, ApiClient, ClientProfile, read_profile
from runlane.core import names
from runlane.db.connection import open_pool
from runlane.local.embedded.urls import running_environment
from runlane_sdk import Client
from tests.e2e.commands import find_processes, run_command
from tests.e2e.installation_client import LIMIT_S, InstallationClient, task_environment
from tests.replay.description import describe
from tests.support.paths import PACKAGES, ROOT
from tests.support.scanner.probe_servers import WebServer
from tests.support.waiting import until
from tests.support.work import restore_tasks

_COMPLETIONS = "SELECT count(*) FROM outbox WHERE type = 'workflow.run.completed' AND data ->> 'run_id' = $1"
SKIP_A_DAY = "UPDATE work_items SET run_after = run_after - interval '1 day' WHERE id = $1"


def create_environment(folder: Path) -> Path:
    """Create a virtual environment that borrows the dependencies of this one. Return its `site-packages`.

    `PYTHONPATH` would not do, because the processes that run the checks do not inherit it.
    """
    venv.create(folder, symlinks=True)
    for program in Path(sysconfig.get_path("scripts")).iterdir():  # Some are embedded servers.
        if not (link := folder / "bin" / program.name).exists():
            link.symlink_to(program)
    (packages,) = folder.glob("lib/*/site-packages")
    borrowed = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    (packages / "dependencies.pth").write_text(borrowed)
    return packages


def find_oldest_python() -> str:
    """Return the oldest Python that the SDK supports, or skip the test if it is not installed."""
    found = subprocess.run([UV, "python", "find", "--no-project", "3.11"], capture_output=True, text=True)
    return found.stdout.strip() or pytest.skip("Python 3.11 is not installed.")


def install_packages(folder: Path, python: str, *requirements: str) -> Path:
    """Create a virtual environment with packages from the index. Return its `site-packages`."""
    subprocess.check_call([UV, "venv", "--quiet", "--allow-existing", "--python", python, folder])
    options = ("--quiet", "--system-certs", "--compile-bytecode", "--python", folder / "bin/python")
    subprocess.check_call([UV, "pip", "install", *options, *requirements])
    (packages,) = folder.glob("lib/*/site-packages")
    return packages


def install_release(folder: Path, version: str, commit: str, python: str) -> None:
    """Install the release, with its own locked dependencies and test tasks, in a new virtual environment."""
    git = ("git", "-C", str(ROOT))
    if not shutil.which("git") or subprocess.call([*git, "cat-file", "-e", commit]):
        pytest.skip(f"This clone lacks {version}, commit {commit[:8]}. Run `git fetch --unshallow`.")
    folder.mkdir(exist_ok=True)
    lock = folder / "requirements.txt"
    lock.write_bytes(subprocess.check_output([*git, "show", f"{commit}:requirements.lock"]))
    packages = install_packages(folder, python, "--requirements", str(lock))
    archive = folder / "release.zip"
    paths = ("runlane", *PACKAGES, "sdk", "tests")
    subprocess.check_call([*git, "archive", "--output", str(archive), commit, *paths])
    shutil.unpack_archive(archive, packages)
    (packages / "sdk/runlane_sdk").rename(packages / "runlane_sdk")
    distribution = packages / f"runlane-{version}.dist-info"
    distribution.mkdir()
    (distribution / "METADATA").write_text(f"Name: runlane\nVersion: {version}\n")


@dataclass
class Version(InstallationClient):
    """A version that is running on the state directory."""

    python: str
    profile: ClientProfile

    async def command(self, *arguments: str) -> str:
        """Run this version's CLI, which must succeed, and return its output."""
        result = await run_command(self.folder, *arguments, python=self.python)
        assert result.code == 0, result.out + result.err
        return result.out

    async def wait_for_run(self, run_id: str, state: str) -> None:
        """Ask the API, which answers alike in every version."""

        async def has_state() -> bool:
            run = await asyncio.to_thread(self.api.get, f"/v1/runs/{run_id}")
            return run["status"] == state or state in str(run["blocked_reason"])

        await until(has_state, LIMIT_S, poll_s=0.1)

    async def scan(self, web: WebServer, mode: str) -> None:
        await self.command("scan", web.host, "--ports", str(web.port), "--no-external", mode)


@asynccontextmanager
async def run_up(folder: Path, python: str, **settings: str) -> AsyncIterator[Version]:
    run = partial(run_command, folder, env=task_environment(folder) | settings, python=python)
    try:
        up = await run("up", "--detach", "--allow", "127.0.0.0/29")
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


async def fetch_history(folder: Path, run_id: str) -> WorkflowHistory:
    """Return the history of a run's latest workflow."""
    temporal = await Temporal.connect(running_environment(folder)["RUNLANE_TEMPORAL_ADDRESS"])
    return await temporal.get_workflow_handle(names.run_workflow_id(UUID(run_id))).fetch_history()


async def read_commands(folder: Path, run_id: str) -> tuple[str, ...]:
    """Describe the commands of a run's latest workflow, which must have had no trouble with replaying."""
    history = await fetch_history(folder, run_id)
    failures = [event.workflow_task_failed_event_attributes.failure.message for event in history.events]
    assert [message for message in failures if "nondetermin" in message.lower()] == []
    return describe(history)


async def wait_for_completion(version: Version, run_id: str) -> None:
    await version.wait_for_run(run_id, "completed")
    await read_commands(version.folder, run_id)
    assert await version.pool.fetchval(_COMPLETIONS, run_id) == 1
