"""Runs the documentation's commands as a user would, outside the checkout."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from deploy.dist import UV
from tests.e2e.commands import find_processes
from tests.support.paths import ROOT
from tests.support.servers.sources import stack_environment

APPROVE: Final = """
timeout 120 sh -c 'until runlane run show | grep "awaits approval"; do sleep 1; done'
runlane run step approve @last review
runlane run watch
runlane run show    # Prints: "Deployed app-1.4.tar"
"""
"""Takes the README's run to its result."""


def read_steps(page: str, heading: str = "") -> list[str]:
    """Return a shell script for each block of commands, and for each file that the page says to save."""
    text = (ROOT / "docs" / page).read_text()
    if heading:
        text = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r'^```(?:sh|\w+ title="(\S+)")\n(.*?)^```$', text, re.DOTALL | re.MULTILINE)
    return [f"cat > {name} <<'EOF'\n{body}EOF\n" if name else body for name, body in blocks]


def write_files(folder: Path, files: Mapping[str, str]) -> None:
    for name, source in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(source)


def build_environment(*programs: Path) -> dict[str, str]:
    """Return a user's environment, with uv and with the folders `programs` first on PATH."""
    env = {
        name: value
        for name, value in stack_environment({}).items()
        if not name.startswith(("PYTHON", "PYTEST", "VIRTUAL_ENV"))
    }
    python = Path(sys.executable).resolve()
    path = os.pathsep.join(map(str, [*programs, Path(UV).parent, python.parent, env["PATH"]]))
    return env | {"PATH": path, "PIP_COMPILE": "0", "UV_SYSTEM_CERTS": "true"}


def run_shell(script: str, folder: Path, env: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
    """Run a script that must succeed."""
    result = subprocess.run(["sh", "-ec", script], cwd=folder, env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result


def run_steps(steps: list[str], folder: Path, env: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
    """Run the steps and check the output that their comments promise. The last step always runs."""
    script = f"stop() {{\n{steps[-1]}}}\ntrap 'set +e; stop' EXIT\n" + "echo @step\n".join(steps)
    result = run_shell(script, folder, env)
    for step, output in zip(steps, result.stdout.split("@step\n"), strict=True):
        for promised in re.findall(r"# Prints: (.*)", step):
            assert re.search(rf"(?<!\S){re.escape(promised)}(?!\w)", output), output
    assert find_processes(folder) == []
    return result
