"""The interpreter, the environment and the revision that a worker gives an application."""

import os
import sys
from pathlib import Path

import pytest

from runlane.cli.options import export_app_options
from runlane.work.runner.process import _activate
from runlane.work.runner.programs import _digest_files, find_python, read_modification_times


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


def test_handlers_find_the_programs_of_their_virtualenv(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/bin")
    monkeypatch.chdir(write(tmp_path / "pyvenv.cfg").parent)

    assert _activate(f"{tmp_path}/bin/python") == {
        "VIRTUAL_ENV": str(tmp_path),
        "PATH": f"{tmp_path}/bin:/bin",
    }
    assert _activate("/usr/bin/python3") == _activate("python") == _activate(None) == {}


def test_installed_packages_are_watched_only_through_their_folder(tmp_path: Path) -> None:
    installed = write(tmp_path / "site-packages/six.py").parent
    module = write(tmp_path / "texts.py")
    editable = write(tmp_path / "library/lazy/module.py")

    times = read_modification_times([installed, module, tmp_path / "library"])

    assert set(times) == {installed, module, editable}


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
