"""A secret quoted in an error is redacted on every path by which text leaves a process."""

import asyncio
import json
import logging
from collections.abc import Iterator
from uuid import UUID

import orjson
import pytest
import structlog
from fastapi import FastAPI
from fastapi.testclient import TestClient
from temporalio.api.common.v1 import Payload, Payloads
from temporalio.api.failure.v1 import Failure
from temporalio.converter import DefaultPayloadConverter
from temporalio.exceptions import ApplicationError

from activities.failures import SafeFailureConverter
from api import problems
from runlane.bridge.events import EVENT_CATALOG, Actor, envelope
from runlane.bridge.events.payloads import inventory
from runlane.cli.commands import processes
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.output import print_error
from runlane.core.errors import Invalid, Unavailable
from runlane.core.redaction.argv import scrub_argv
from runlane.core.redaction.scrub import Redaction, scrub, use_redaction
from runlane.db.parking import describe_error
from runlane.processes.gateway import activity_results
from runlane.settings import Settings
from runlane.telemetry.logs import configure

ID = UUID("01a22ba7-d81b-770c-84aa-4d540b75ff15")
SECRETS = ["hunter2", "ghp_16C7e42F292c6912E7710c838347Ae178B4a", "q8Zt" * 12]
MESSAGE = (
    "cannot reach postgres://runlane:hunter2@db/x with ghp_16C7e42F292c6912E7710c838347Ae178B4a "
    + "q8Zt" * 12
)


@pytest.fixture(autouse=True)
def _logging_as_before() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    structlog.reset_defaults()


def is_clean(text: str) -> bool:
    return "cannot reach postgres://runlane:***@db/x" in text and not any(
        secret in text for secret in SECRETS
    )


def build_error() -> Exception:
    error = ApplicationError(MESSAGE, type="unavailable")
    error.__cause__ = OSError(MESSAGE)
    return error


def test_activity_failure_and_its_causes_are_redacted() -> None:
    failure = Failure()

    SafeFailureConverter().to_failure(build_error(), DefaultPayloadConverter(), failure)

    assert is_clean(failure.message)
    assert is_clean(failure.cause.message)
    assert not any(secret in str(failure) for secret in SECRETS)


def test_scan_worker_responses_are_redacted() -> None:
    raw = orjson.dumps({"error": MESSAGE.rpartition(" ")[0], "password": "hunter2", "done": 3})
    payload = Payload(metadata={"encoding": b"json/plain"}, data=raw)

    failure = activity_results.sanitize_failure(Failure(message=MESSAGE, stack_trace=MESSAGE))
    heartbeat, result = (
        activity_results.sanitize_details(Payloads(payloads=[payload])),
        activity_results.sanitize_result(Payloads(payloads=[payload])),
    )

    assert is_clean(failure.message)
    assert is_clean(failure.stack_trace)
    for response in (heartbeat, result):
        data = orjson.loads(response.payloads[0].data)
        assert data.keys() == {"error", "done"}
        assert is_clean(data["error"])


@pytest.mark.parametrize("payload", [b"no json", b'{"done": 3}', b"null"])
def test_scan_worker_response_without_secrets_is_preserved(payload: bytes) -> None:
    raw = Payload(metadata={"encoding": b"json/plain"}, data=payload)

    (response,) = activity_results.sanitize_result(Payloads(payloads=[raw])).payloads

    assert response.data == (payload if payload == b"no json" else orjson.dumps(orjson.loads(payload)))


@pytest.mark.parametrize("kind", [Unavailable, Invalid])
def test_api_error_is_redacted(kind: type[Unavailable | Invalid]) -> None:
    app = FastAPI()
    problems.install(app)

    @app.get("/")
    async def _() -> None:
        raise kind(MESSAGE, fields={"options.password": MESSAGE})

    response = TestClient(app, raise_server_exceptions=False).get("/").json()

    assert is_clean(response["detail"])
    assert response["fields"].keys() == {"options.password"}
    assert is_clean(response["fields"]["options.password"])


def test_event_is_redacted() -> None:
    event = envelope(
        EVENT_CATALOG.target.created,
        inventory.TargetCreated(
            target_id=ID, kind="domain", value=MESSAGE.rpartition(" ")[0], network_id=None
        ),
        workspace_id=ID,
        subject="target/x",
        actor=Actor(SECRETS[1], "api_key"),
    )

    assert not any(secret in f"{event.data} {event.attributes}" for secret in SECRETS)


def test_dead_letter_error_is_redacted() -> None:
    assert is_clean(describe_error(OSError(MESSAGE)))


def test_cli_error_is_redacted(capsys: pytest.CaptureFixture[str]) -> None:
    print_error(CommandError(MESSAGE, ExitCode.UNREACHABLE))

    assert is_clean(capsys.readouterr().err)


def test_log_line_and_its_exception_are_redacted(capsys: pytest.CaptureFixture[str]) -> None:
    configure("json", "info")

    logging.getLogger("some.library").error("%s", MESSAGE, exc_info=build_error(), extra={"token": "hunter2"})

    line = json.loads(capsys.readouterr().err)
    assert is_clean(line["event"])
    assert is_clean(line["exception"])
    assert not any(secret in json.dumps(line) for secret in SECRETS)


def test_fatal_process_error_is_logged_redacted(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def die(_settings: Settings, _stop: asyncio.Event) -> None:
        raise OSError(MESSAGE)

    monkeypatch.setenv("RUNLANE_LOG_FORMAT", "json")
    monkeypatch.setattr("os.umask", lambda _mask: 0)

    with pytest.raises(SystemExit) as ended:
        processes._run("test", die)

    assert ended.value.code == ExitCode.UNEXPECTED
    line = json.loads(capsys.readouterr().err.splitlines()[-1])
    assert line["event"] == "process_failed"
    assert is_clean(line["exception"])


def test_setting_enables_strict_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNLANE_REDACTION", "strict")
    try:
        processes.load_settings()

        assert scrub({"certificate": 1, "n": 1}) == {"n": 1}
    finally:
        use_redaction(Redaction.PRECISE)


def test_argument_list_is_redacted() -> None:
    argv = ["scan", "--header", f"X-Note: {SECRETS[1]}", MESSAGE, f"https://h.test/?sig={SECRETS[0]}"]

    assert not any(secret in " ".join(scrub_argv(argv)) for secret in SECRETS)
