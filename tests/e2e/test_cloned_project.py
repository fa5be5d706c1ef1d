"""The guide to production works from a fresh clone of the user's project, also in a uv workspace.

This needs no Docker: it runs the installation commands of the guide's Dockerfile directly.
`tests/deploy/test_application.py` builds the image itself.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from deploy.dist import UV
from tests.e2e.commands import find_processes
from tests.support.guides import read_blocks
from tests.support.paths import ROOT
from tests.support.servers.sources import stack_environment

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

PYPROJECT = '[project]\nname = "shop"\nversion = "1"\nrequires-python = ">=3.11"\n'
STOP = "trap '~/runlane/.venv/bin/runlane down' EXIT\n"
COMMIT = "git add -A && git -c user.name=Ada -c user.email=ada@example.test commit --quiet --message Workflow"
RUN_BUILT_WORKER = """
uv venv --quiet "{folder}/worker"
uv pip install --quiet --python "{folder}/worker" -c vendor/runlane/constraints.txt vendor/runlane/*.whl
"{folder}/worker/bin/runlane" worker queue --app shop.workflows --release clone &
trap 'kill $! && wait $!; ~/runlane/.venv/bin/runlane down' EXIT
timeout 120 sh -c 'until ~/runlane/.venv/bin/runlane workflow releases | grep shop@clone; do sleep 1; done'
"""


def run(folder: Path, *blocks: str) -> str:
    env = {
        name: value
        for name, value in stack_environment().items()
        if not name.startswith(("PYTHON", "PYTEST", "VIRTUAL_ENV"))
    }
    env |= {"PATH": f"{Path(UV).parent}{os.pathsep}{env['PATH']}", "UV_SYSTEM_CERTS": "true"}
    env |= {"UV_PYTHON": os.path.realpath(sys.executable)}
    script = "".join(["exec 2>&1\n", *blocks]).replace("~/runlane", str(ROOT))
    done = subprocess.run(["bash", "-ec", script], cwd=folder, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.parametrize("member", [".", "backend"])
def test_committed_project_builds_and_runs_from_a_clone(tmp_path: Path, member: str) -> None:
    original, clone = tmp_path / "original", tmp_path / "clone"
    (original / member / "shop").mkdir(parents=True)
    (original / "pyproject.toml").write_text('[tool.uv.workspace]\nmembers = ["backend"]\n')
    (original / member / "pyproject.toml").write_text(PYPROJECT)
    (original / member / "shop/workflows.py").write_text(read_blocks("Write a workflow", "python")[0])
    (original / ".gitignore").write_text("*.whl\n*.txt\n__pycache__\n")
    (install,) = read_blocks("Install")
    up, start = (block.replace(" up ", " up --detach ") for block in read_blocks("Develop"))
    (sync,) = re.findall(r"RUN (uv sync .*\n)", read_blocks("Build the worker's image", "dockerfile")[0])

    first = run(original / member, STOP, install, up, start)
    committed = run(original, f"git init --quiet && {COMMIT} && git clone --quiet . ../clone && git ls-files")
    original.rename(tmp_path / "moved")  # Nothing in the clone may refer to it.
    worker = RUN_BUILT_WORKER.format(folder=tmp_path)
    second = run(clone / member, STOP, sync, up, start, worker, start)

    assert len((install + up + start).splitlines()) == 3
    for output, folder in ((first, original), (second, clone)):
        assert f"Python        {folder}/.venv/bin/python" in output
        assert "Sent: Hello, Ada" in output
    assert "release_current" in second
    key = json.loads((tmp_path / "moved" / member / ".runlane/cli.json").read_text())["api_key"]
    assert ".runlane" not in committed
    assert key not in run(clone, "git log --patch --all")
    assert run(clone, "git status --porcelain") == ""
    assert find_processes(tmp_path) == []
