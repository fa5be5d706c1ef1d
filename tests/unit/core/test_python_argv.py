"""Child interpreters never import from the working directory."""

import inspect
import subprocess
from pathlib import Path

import pytest

from runlane.core.processes import python_argv
from tests.support.paths import PACKAGES


@pytest.mark.parametrize("unbuffered", [False, True])
def test_child_ignores_modules_in_working_directory(tmp_path: Path, unbuffered: bool) -> None:
    (tmp_path / "json.py").write_text("raise SystemExit('shadowed')")
    argv = python_argv("json.tool", "--compact", unbuffered=unbuffered)

    child = subprocess.run(argv, cwd=tmp_path, input="[1, 2]", capture_output=True, text=True)

    assert child.stdout == "[1,2]\n", child.stderr


def test_only_python_argv_starts_interpreters(pytestconfig: pytest.Config) -> None:
    sources = [
        path for package in ("runlane", *PACKAGES) for path in (pytestconfig.rootpath / package).rglob("*.py")
    ]

    users = [path for path in sources if "sys.executable" in path.read_text()]

    assert users == [Path(inspect.getfile(python_argv))]
