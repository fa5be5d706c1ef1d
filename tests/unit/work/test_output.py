"""A handler's output cannot overload or break its worker."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from runlane.work.logs import MAX_LOG_CHARS
from runlane.work.runner import output
from runlane_sdk._transport.protocol import build_attempt_mark


def test_flood_is_limited_and_counted() -> None:
    forwarder = output.OutputForwarder()

    with capture_logs() as lines:
        forwarder.feed(b"\xff\x1e{\n" * (output.MAX_LINES_PER_SECOND + 7))
        forwarder.flush()

    assert len(lines) == output.MAX_LINES_PER_SECOND + 1
    assert (lines[-1]["event"], lines[-1]["lines"]) == ("handler_log_dropped", 7)


def test_full_log_raises_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        output, "log", SimpleNamespace(log=lambda *_, **__: Path("/dev/full").write_text("x"))
    )
    forwarder = output.OutputForwarder()

    forwarder.feed(b"one\ntwo\n")

    assert forwarder.last_line == "two"


def test_printed_data_cannot_move_output_to_another_attempt() -> None:
    forwarder, first, second = output.OutputForwarder("random"), output.Destination(), output.Destination()
    forwarder.begin_batch([first, second])

    forwarder.feed(build_attempt_mark("") + b"own" + build_attempt_mark("random") + b"other\n")

    assert first.log.render().endswith(" INFO output: own\n")
    assert second.log.render().partition(" ")[2] == "INFO output: other\n"


def test_attempt_log_keeps_its_end_and_says_what_is_missing() -> None:
    forwarder, attempt = output.OutputForwarder(), output.Destination()
    forwarder.begin_batch([attempt])

    with capture_logs():
        forwarder.feed((b"word " * 200 + b"\0\n") * (output.MAX_LINES_PER_SECOND + 7))
        forwarder.flush()

    first, *kept, last = attempt.log.render().splitlines()
    assert (
        first == f"({output.MAX_LINES_PER_SECOND - len(kept)} earlier entries are only in the worker's log)"
    )
    assert last.endswith("7 lines were dropped.")
    assert 0.9 * MAX_LOG_CHARS < len("".join(kept)) < MAX_LOG_CHARS
    assert "\0" not in kept[0]
