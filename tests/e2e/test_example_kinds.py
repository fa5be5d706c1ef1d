"""Run the shell commands in the README of the example plugin."""

import hashlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.work.kind_packages import EXAMPLE, Install, install_example, package_installer

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

install = pytest.fixture(package_installer)


def test_example_readme_commands_work(install: Install, tmp_path: Path) -> None:
    page = (EXAMPLE / "README.md").read_text()
    _, *steps, stop = re.findall(r"^```sh\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    install_example(install)  # Replaces the first step, which needs a package index.
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])

    result = subprocess.run(
        ["sh", "-ec", f"trap '{stop}' EXIT\n{''.join(steps)}"],
        env={**os.environ, "PATH": path, "TRIAL": str(tmp_path)},
        capture_output=True,
        text=True,
    )

    assert result.returncode == 0, result.stderr
    assert "is blocked by digest_file" in result.stderr
    assert "FileNotFoundError" in result.stdout
    digest = hashlib.sha256(b"hello\n").hexdigest()
    assert hashlib.sha256(f"{digest}  a.txt\n".encode()).hexdigest() in result.stdout
