"""A failed check of `runlane doctor` gives the cause and the setting to look at."""

import socket
from collections.abc import Iterator

import pytest

from runlane.local.doctor import servers, temporal
from runlane.local.doctor.results import CheckLevel, describe_error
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


async def test_postgres_timeout_names_the_setting(
    silent_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(servers, "CHECK_TIMEOUT_S", 0.05)
    url = f"postgresql://user:password@{silent_address}/runlane?sslmode=disable"
    for name in ("RUNLANE_DATABASE_URL", "RUNLANE_DATABASE_API_URL", "RUNLANE_DATABASE_SYSTEM_URL"):
        monkeypatch.setenv(name, url)

    checks = await servers.check_postgres(Settings.load())

    assert {check.level for check in checks} == {CheckLevel.FAIL}
    assert [check.detail for check in checks] == [
        f"Cannot connect: {TIMED_OUT} Check RUNLANE_DATABASE_URL and the server.",
        f"Cannot connect: {TIMED_OUT} Check RUNLANE_DATABASE_API_URL and the server.",
        f"Cannot connect: {TIMED_OUT} Check RUNLANE_DATABASE_SYSTEM_URL and the server.",
        f"Cannot read the revision: {TIMED_OUT} Check RUNLANE_DATABASE_URL and the server.",
    ]


async def test_temporal_timeout_names_the_setting(
    silent_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(temporal, "CONNECT_TIMEOUT_S", 0.05)
    monkeypatch.setenv("RUNLANE_TEMPORAL_ADDRESS", silent_address)

    (check,) = await temporal.check_temporal(Settings.load())

    assert check.level is CheckLevel.FAIL
    assert check.detail.startswith(f"{silent_address}: {TIMED_OUT} Check RUNLANE_TEMPORAL_ADDRESS")
