"""The built wheel works on its own, outside the source tree."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers.sources import WHEELS

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

APPLICATION_FILES = ("api/__init__.py", "workflows/__init__.py", "migrations/__init__.py", "json.py")
BROWSERS = ("chromium", "chromium-headless-shell", "chromium-browser", "google-chrome")


def run(*argv: str | Path, cwd: Path, env: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run a command that must succeed."""
    result = subprocess.run(argv, cwd=cwd, env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result


@pytest.fixture
def installed_bin(tmp_path: Path, pytestconfig: pytest.Config) -> Path:
    """Install the wheel and its locked dependencies in a new environment; return its `bin` directory."""
    root = pytestconfig.rootpath
    uv = shutil.which("uv", path=root / ".tools/uv/bin") or shutil.which("uv")
    assert uv, "uv was not found. Install it with `make setup`."
    env = {"UV_SYSTEM_CERTS": "true", **os.environ, "UV_PYTHON_DOWNLOADS": "never"}
    venv = tmp_path / "venv"

    run(uv, "build", "--wheel", "--python", sys.executable, "--out-dir", tmp_path, cwd=root, env=env)
    (wheel,) = tmp_path.glob("*.whl")
    run(uv, "venv", "--python", sys.executable, venv, cwd=root, env=env)
    requirements = ("--constraints", "requirements.lock", f"{wheel}[embedded]")
    run(uv, "pip", "install", "--python", venv, *requirements, cwd=root, env=env)
    return venv / "bin"


def test_installed_demo_runs_in_another_application_without_a_browser(
    installed_bin: Path, tmp_path: Path
) -> None:
    application = tmp_path / "application"
    for name in APPLICATION_FILES:
        path = application / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"raise SystemExit('Imported {name} from the working directory.')")
    for name in BROWSERS:
        (installed_bin / name).write_text('#!/bin/sh\n[ "$1" = --version ] && echo Chromium 1.0\n')
        (installed_bin / name).chmod(0o755)
    env = {"PATH": f"{installed_bin}{os.pathsep}{os.environ['PATH']}", "HOME": str(tmp_path), **WHEELS}

    demo = run(
        installed_bin / "runlane", "demo", "--json", "--base", "127.29.0.0/24", cwd=application, env=env
    )

    result = json.loads(demo.stdout)
    assert (result["status"], result["missing"], result["unexpected"]) == ("completed", [], [])
    assert result["screenshots"] == 0
    assert "No usable browser" in demo.stderr
