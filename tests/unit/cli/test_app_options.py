"""The interpreter, the environment and the revision that a worker gives an application."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from deploy.dist import UV
from runlane.cli.options import export_app_options
from runlane.work.runner.interpreters import find_python
from runlane.work.runner.process import _activate
from runlane.work.runner.programs import _digest_files, read_modification_times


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


PROJECT = '[project]\nname = "{}"\nversion = "1"\n'
WORKSPACE = '[tool.uv.workspace]\nmembers = ["./backend", "libs/*"]\nexclude = ["libs/old"]\n'


@pytest.mark.parametrize(
    ("directory", "configured", "expected"),
    [
        ("", "", ".venv"),
        ("backend", "", ".venv"),
        ("backend/src", "", ".venv"),
        ("libs/new", "", ".venv"),
        ("libs/old", "", "libs/old/.venv"),
        ("tools", "", "tools/.venv"),
        ("libs/new/example", "", "libs/new/example/.venv"),
        ("backend", "envs/dev", "envs/dev"),
    ],
)
def test_environment_is_the_one_that_uv_uses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, directory: str, configured: str, expected: str
) -> None:
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    monkeypatch.setenv("UV_PROJECT_ENVIRONMENT", configured)
    write(tmp_path / "pyproject.toml", WORKSPACE)
    write(tmp_path / "backend/src/app.py")
    projects = ("backend", "libs/new", "libs/old", "tools", "libs/new/example")
    for project in projects:
        write(tmp_path / project / "pyproject.toml", PROJECT.format(Path(project).name))
    for environment in (".venv", "envs/dev", *(f"{project}/.venv" for project in projects)):
        venv.create(tmp_path / environment, symlinks=True)

    show = [UV, "run", "--offline", "--no-sync", "python", "-c", "import sys; print(sys.prefix)"]
    chosen_by_uv = subprocess.check_output(show, cwd=tmp_path / directory, text=True).strip()

    assert chosen_by_uv == str(tmp_path / expected)
    assert find_python(tmp_path / directory, "") == f"{chosen_by_uv}/bin/python"


def test_nearest_environment_is_used_outside_a_project(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    app = write(tmp_path / "app/tasks.py").parent
    assert find_python(app, "") is None

    above = write(tmp_path / ".venv/bin/python")
    assert find_python(app, "") == str(above)

    write(tmp_path / "pyproject.toml", "not TOML")
    own = write(app / ".venv/bin/python")
    assert find_python(app, "") == str(own)


def test_environment_above_a_project_is_not_used_once_uv_has_locked_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    above = write(tmp_path / ".venv/bin/python")
    project = write(tmp_path / "shop/pyproject.toml", PROJECT.format("shop")).parent
    assert find_python(project, "") == str(above)

    write(project / "uv.lock")

    assert find_python(project, "") is None


@pytest.mark.skipif(os.geteuid() != 0, reason="Only root can create another user's files.")
def test_another_users_environment_above_the_application_is_not_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    app = write(tmp_path / "app/tasks.py").parent
    write(tmp_path / ".venv/bin/python")

    os.chown(tmp_path / ".venv", 12345, 12345)

    assert find_python(app, "") is None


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
