"""The interpreter, the environment and the revision that a worker gives an application."""

import os
import sys
from pathlib import Path

import pytest

from runlane.cli.options import export_app_options
from runlane.work.runner.programs import _digest_files, find_python


def write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_active_virtualenv_is_used_unless_it_is_runlanes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = write(tmp_path / ".venv/bin/python")
    active = write(tmp_path / "workspace/bin/python")

    monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path / "workspace"))
    assert find_python(tmp_path, "") == str(active)
    assert find_python(tmp_path, "python3.14") == "python3.14"
    monkeypatch.setenv("VIRTUAL_ENV", sys.prefix)
    assert find_python(tmp_path, "") == str(own)


def test_env_file_yields_to_the_environment_and_to_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", {"HOST": "db"})
    file = write(tmp_path / ".env", 'HOST=other\nexport DSN="//${HOST}/shop"\nRUNLANE_WORK_APPS=old')

    export_app_options(["shop"], None, file)

    assert dict(os.environ) == {"HOST": "db", "DSN": "//db/shop", "RUNLANE_WORK_APPS": "shop"}


def test_revision_depends_only_on_the_projects_python_files(tmp_path: Path) -> None:
    for name in ("a/shop.py", "b/shop.py", "b/data.db", "b/env/pyvenv.cfg", "b/env/bin/tool.py"):
        write(tmp_path / name, "x = 1")
    assert _digest_files(tmp_path / "a") == _digest_files(tmp_path / "b")

    write(tmp_path / "b/shop.py", "x = 2")
    assert _digest_files(tmp_path / "a") != _digest_files(tmp_path / "b")
