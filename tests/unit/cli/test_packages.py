"""Another project's package can have the same name as one of Runlane's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from runlane.core.errors import Invalid
from runlane.core.processes import python_argv
from runlane.work.kinds import ProcessLimits
from runlane.work.runner.process import HandlerProcess
from runlane.work.runner.programs import built_in_program, load_application
from tests.support.paths import ROOT

APPLICATION = """
import activities, api, library
from runlane_sdk import task

@task(name=f"{activities.OWNER}.{api.OWNER}.{library.OWNER}")
def report(): ...
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Enter a project on PYTHONPATH. Only that variable leads to its `library`."""
    for name in ("activities.py", "api/__init__.py", "vendor/library.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("OWNER = 'user'")
    (tmp_path / "workflows.py").write_text(APPLICATION)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", f".{os.pathsep}vendor")
    return tmp_path


def test_command_prefers_its_own_packages(project: Path) -> None:
    result = subprocess.run(python_argv("runlane.cli", "--version"), capture_output=True, text=True)

    assert result.returncode == 0, result.stderr


@pytest.fixture
def libraries(project: Path) -> None:
    """Give the project its own versions of libraries that Runlane uses."""
    for name in ("typer", "pydantic", "structlog", "temporalio"):
        (project / f"vendor/{name}.py").write_text("raise SystemExit('imported')")


@pytest.mark.usefixtures("libraries")
def test_command_prefers_its_own_libraries() -> None:
    result = subprocess.run(python_argv("runlane.cli", "--version"), capture_output=True, text=True)

    assert result.returncode == 0, result.stderr


@pytest.mark.usefixtures("libraries")
async def test_built_in_handlers_import_runlanes_libraries() -> None:
    child = await HandlerProcess.start(built_in_program(), ProcessLimits())

    assert child.is_alive
    await child.close()


async def test_interpreter_may_be_a_script_that_prints(project: Path) -> None:
    wrapper = project / "python"
    wrapper.write_text(f'#!/bin/sh\nprintf "Activating\\n\\033[0m"\nexec "{sys.executable}" "$@"\n')
    wrapper.chmod(0o755)

    program = await load_application(["workflows"], project, str(wrapper), ProcessLimits())

    assert len(program.kinds) == 1


async def test_script_that_starts_no_interpreter_is_quoted(project: Path) -> None:
    wrapper = project / "python"
    wrapper.write_text("#!/bin/sh\necho No such environment\nexit 3\n")
    wrapper.chmod(0o755)

    with pytest.raises(Invalid, match=r"exit code 3\. No such environment"):
        await load_application(["workflows"], project, str(wrapper), ProcessLimits())


def test_fork_server_preloads_its_own_packages(project: Path) -> None:
    (project / "locate.py").write_text("import api; raise SystemExit(api.__file__)")
    argv = python_argv("runlane.local.embedded.fork_server", "locate")

    result = subprocess.run(argv, capture_output=True, text=True)

    assert result.stderr.strip() == str(ROOT / "api/__init__.py")


async def test_handlers_import_the_applications_packages(project: Path) -> None:
    program = await load_application(["workflows"], project, "", ProcessLimits())

    assert [kind.name for kind in program.kinds] == ["user.user.user"]


@pytest.mark.parametrize("module", ["runlane.cli", "runlane.scanning.worker.launcher"])
def test_process_prefers_its_own_sdk(project: Path, module: str) -> None:
    (project / "vendor/runlane_sdk.py").write_text("raise SystemExit('imported')")
    program = f"""
import runpy, sys
try:
    runpy.run_module({module!r}, run_name="__main__")
finally:
    print(sys.modules["runlane_sdk"].__file__)
"""

    result = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, text=True)

    assert result.stdout.endswith(f"{ROOT}/sdk/runlane_sdk/__init__.py\n"), result.stderr
