"""An application's worker needs none of the extra `server`. tests/e2e/test_wheel.py installs one."""

import subprocess
import sys
from importlib.metadata import PackageNotFoundError, distribution

import pytest

from deploy.dist import read_lock
from runlane import cli
from runlane.cli import packages
from runlane.cli.errors import ExitCode
from tests.unit.repository.test_dependencies import map_installed_modules

WORKER_MODULES = (
    "runlane.cli",
    "runlane.cli.local_credential",
    "runlane.cli.startup",
    "runlane.local.embedded.state",
    "runlane.maintenance.heartbeats",
    "runlane.maintenance.version_check",
    "runlane.processes.queue_worker",
    "runlane.telemetry.logs",
    "runlane.telemetry.otlp",
    "runlane.telemetry.process",
)
SERVER_PACKAGES = (
    *("activities", "api", "lanes", "workflows"),
    *("runlane.alerts", "runlane.clients", "runlane.knowledge", "runlane.scanning"),
)


def test_worker_starts_without_the_servers_modules_and_libraries() -> None:
    small = {"runlane", *(pin.name for pin in read_lock("deploy/worker.lock"))}
    modules = map_installed_modules()
    kept = {module.partition(".")[0] for module, package in modules.items() if package in small}
    hidden = {module.partition(".")[0] for module in modules} - kept - sys.stdlib_module_names
    # Importing a name that is None in `sys.modules` fails.
    script = f"""
import sys
sys.modules.update(dict.fromkeys({[*hidden, *SERVER_PACKAGES]}))
import {", ".join(WORKER_MODULES)}
"""

    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)

    assert {"fastapi", "minio", "redis", "temporalio"} <= hidden
    assert result.returncode == 0, result.stderr


@pytest.fixture
def _api_without_uvicorn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["runlane", "admin", "serve", "api"])
    monkeypatch.delitem(sys.modules, "api.server", raising=False)
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    monkeypatch.setattr("gc.set_threshold", lambda _: None)


@pytest.mark.usefixtures("_api_without_uvicorn")
def test_server_command_names_the_missing_extra(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def find_without_uvicorn(name: str) -> object:
        if name == "uvicorn":
            raise PackageNotFoundError(name)
        return distribution(name)

    monkeypatch.setattr("importlib.metadata.distribution", find_without_uvicorn)

    with pytest.raises(SystemExit) as stopped:
        cli.main()

    assert stopped.value.code == ExitCode.USAGE
    assert "needs Runlane's extra `server`" in capsys.readouterr().err


@pytest.mark.usefixtures("_api_without_uvicorn")
def test_other_missing_module_is_not_blamed_on_the_extra() -> None:
    assert not packages.lacks_server_extra()
    with pytest.raises(ModuleNotFoundError):
        cli.main()
