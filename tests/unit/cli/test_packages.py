"""Another project's package can have the same name as one of Runlane's."""

import os
import subprocess
from pathlib import Path

from runlane.cli.errors import ExitCode
from runlane.core.processes import python_argv


def test_clashing_package_is_named_without_being_imported(tmp_path: Path) -> None:
    foreign = tmp_path / "migrations/__init__.py"
    foreign.parent.mkdir()
    foreign.write_text("raise SystemExit('imported')")
    env = {**os.environ, "PYTHONPATH": str(tmp_path)}

    result = subprocess.run(
        python_argv("runlane.cli", "admin", "migrate"), env=env, capture_output=True, text=True
    )

    assert result.returncode == ExitCode.USAGE
    assert f"`migrations` clashes with {foreign}" in result.stderr
