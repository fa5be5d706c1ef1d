"""Runlane's releases, and running any of them with the application in `application/`."""

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.versions import Version, find_oldest_python, install_release, run_up

APPLICATION = Path(__file__).with_name("application")

# A stored dump works only with the keys that it was made with.
SETTINGS = {
    "RUNLANE_KEY_PEPPER": "a-pepper-that-is-only-for-the-tests-of-upgrades",
    "RUNLANE_SECRET_KEYS": "a-passphrase-that-is-only-for-the-tests-of-upgrades",
    "RUNLANE_WORK_APP_NAME": "shop",
    "RUNLANE_WORKER_NAME": "scanner",
    "RUNLANE_DRAIN_TIMEOUT_S": "1",
}


@dataclass(frozen=True)
class Release:
    version: str
    commit: str
    modules: tuple[str, ...]
    """Those of the application that it can run."""
    needs_oldest_python: bool = False

    def __str__(self) -> str:
        return self.version

    def install(self, folder: Path) -> str:
        """Install it with its own dependencies, unless that has been done, and return its Python."""
        if not (folder / self.version).exists():
            python = find_oldest_python() if self.needs_oldest_python else sys.executable
            install_release(folder / self.version, self.version, self.commit, python)
        return str(folder / self.version / "bin/python")


_ALL = ("shop_tasks", "shop_sagas", "shop_loops")
RELEASES = {
    each.version: each
    for each in (
        Release("0.1.0", "0a1232bf9c968dacfe6e72992f9d60842dfe5861", _ALL[:1], needs_oldest_python=True),
        Release("0.2.0", "a9a2468514244bddd49548d0a710935fceea7ac1", _ALL[:2], needs_oldest_python=True),
        Release("0.3.0", "6c101777a53089af22f5bc8655bcc7d748ee268d", _ALL, needs_oldest_python=True),
        Release("0.4.0", "04618e3d4dbb6963a93c06d6b5ab9cb5ec89dc76", _ALL),
    )
}


def copy_application(folder: Path) -> Path:
    """Return the application's copy beside a state directory. In the checkout, it would use its `.venv`."""
    if not (copy := folder.with_name("application")).exists():
        shutil.copytree(APPLICATION, copy)
    return copy


@asynccontextmanager
async def run_shop(folder: Path, python: str, modules: tuple[str, ...] = ()) -> AsyncIterator[Version]:
    """Run `runlane up` with these modules of the application. Without any, no step or task can run."""
    settings = {"RUNLANE_WORK_APPS": ",".join(modules), "RUNLANE_WORK_APP_DIR": str(copy_application(folder))}
    async with run_up(folder, python, SHOP_FOLDER=str(folder), **settings, **SETTINGS) as version:
        yield version


async def run_caller(version: Version, python: str) -> subprocess.CompletedProcess[str]:
    """Make the application's keyed calls with the SDK of that Python."""
    env = {"RUNLANE_API_URL": version.profile.api_url, "RUNLANE_API_KEY": version.profile.api_key}
    argv = [python, "-B", "shop_tasks.py"]
    return await asyncio.to_thread(
        subprocess.run, argv, cwd=APPLICATION, env=env, capture_output=True, text=True
    )


async def make_keyed_calls(version: Version, python: str) -> dict[str, str]:
    """Return the calls' IDs by key, and the `result` of the call `done`."""
    called = await run_caller(version, python)
    assert called.returncode == 0, called.stderr
    return json.loads(called.stdout)
