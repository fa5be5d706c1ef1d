"""The environment of a local installation's processes."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from runlane.cli.commands.processes import _container_settings
from runlane.cli.platform import PROCESSES, SERVER_ONLY_VARIABLES, PlatformOptions, _spec
from runlane.core.processes import python_argv
from runlane.settings import Settings


def test_local_scan_worker_inherits_no_server_credentials() -> None:
    credentials = "DATABASE_URL DATABASE_DIRECT_URL REDIS_URL TEMPORAL_API_KEY TEMPORAL_TLS_KEY_FILE"
    secrets = "S3_SECRET_KEY KEY_PEPPER SECRET_KEYS OIDC_CLIENT_SECRET LLM_API_KEY"

    assert {f"RUNLANE_{name}" for name in f"{credentials} {secrets}".split()} <= set(SERVER_ONLY_VARIABLES)


@pytest.mark.parametrize(
    ("python", "reload", "expected"),
    [("", False, ()), ("bin/python", True, ("--python", "bin/python", "--reload"))],
)
def test_queue_worker_gets_the_options_of_up(python: str, reload: bool, expected: tuple[str, ...]) -> None:
    spec = _spec(
        "work",
        Mock(environment=lambda: {"RUNLANE_WORK_APPS": "shop"}),
        PlatformOptions(Path(), python=python, reload=reload),
        Mock(),
    )

    assert spec.argv == python_argv("runlane.cli", *PROCESSES["work"], *expected)


@pytest.mark.parametrize(("toolsets", "expected"), [("", 4), ("probe=8", 4), ("container=10", 20)])
def test_container_limit_follows_the_slots(toolsets: str, expected: int) -> None:
    values = {"worker_toolsets": toolsets, "container_allowed_images": f"sha256:{'0' * 64}"}
    containers = _container_settings(Settings.model_validate(values))

    assert containers is not None
    assert containers.max_concurrent == expected


def test_application_worker_gets_only_its_credential() -> None:
    url = "postgresql://runlane_worker_local:secret@db/runlane"
    environment = {"RUNLANE_WORK_APPS": "shop", "RUNLANE_DATABASE_WORKER_URL": url}
    stack = Mock(environment=lambda: environment)

    own, built_in = (_spec(name, stack, PlatformOptions(Path()), Mock()) for name in ("work", "built-in"))

    assert {name: own.env[name] for name in SERVER_ONLY_VARIABLES if own.env[name]} == {
        "RUNLANE_DATABASE_WORKER_URL": url
    }
    assert built_in.env["RUNLANE_WORK_APPS"] == ""
