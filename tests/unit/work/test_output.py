"""A handler's output cannot overload or break its worker."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from runlane.work.runner import output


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
