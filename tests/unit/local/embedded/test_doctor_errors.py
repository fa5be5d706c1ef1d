"""A failed check of `runlane doctor` gives the cause and the setting to look at."""

import socket
from collections.abc import Iterator
from dataclasses import replace

import pytest

from api.health import checks
from api.health.model import CheckLevel, describe_error, evaluate
from runlane.clients import temporal
from runlane.settings import Settings

TIMED_OUT = "The server did not respond in time."


@pytest.fixture
def silent_address() -> Iterator[str]:
    """An address that accepts connections and never answers, like a frozen server."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (TimeoutError(), TIMED_OUT),
        (ConnectionResetError(), "ConnectionResetError."),
        (OSError("No route to host"), "No route to host."),
        (RuntimeError("It failed.\n"), "It failed."),
    ],
)
def test_error_description_is_never_empty(error: Exception, expected: str) -> None:
    assert describe_error(error) == expected


@pytest.mark.parametrize(
    ("name", "setting"), [("postgres", "RUNLANE_DATABASE_API_URL"), ("temporal", "RUNLANE_TEMPORAL")]
)
async def test_timeout_names_the_setting(
    silent_address: str, monkeypatch: pytest.MonkeyPatch, name: str, setting: str
) -> None:
    monkeypatch.setattr(checks, "CHECK_TIMEOUT_S", 0.05)
    url = f"postgresql://user:password@{silent_address}/runlane?sslmode=disable"
    settings = Settings.model_validate({"database_api_url": url, "temporal_address": silent_address})
    check = next(replace(each, needs=()) for each in checks.HEALTH_CHECKS if each.name == name)
    client = await temporal.connect(settings.temporal, lazy=True)

    (result,) = await evaluate([check], checks.Installation(settings, client))

    assert result.level is CheckLevel.FAIL
    assert result.detail.startswith(TIMED_OUT)
    assert setting in result.detail
