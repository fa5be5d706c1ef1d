"""A handler's output cannot overload or break its worker."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from runlane.work.logs import MAX_LOG_CHARS
from runlane.work.runner import output
from runlane.work.runner.in_flight import describe_failure
from runlane_sdk._transport.protocol import build_attempt_mark, build_failure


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
        forwarder.feed((b"word " * 200 + b"\0\n") * (output.MAX_LINES_PER_SECOND + 7) + b"fatal")
        forwarder.flush()

    first, *kept, last = attempt.log.render().splitlines()
    assert first == f"({output.MAX_LINES_PER_SECOND + 7 - len(kept)} earlier entries are left out)"
    assert last.endswith("output: fatal")
    assert 0.9 * MAX_LOG_CHARS < len("".join(kept)) < MAX_LOG_CHARS
    assert "\0" not in kept[0]


@pytest.mark.parametrize("total", [output.MAX_LINES_PER_SECOND + 7, 3_000])
def test_burst_ends_its_own_attempt_log_without_a_gap(total: int) -> None:
    forwarder = output.OutputForwarder()
    noisy, following = output.Destination(), output.Destination()
    forwarder.begin_batch([noisy, following])

    with capture_logs():
        for number in range(total):
            forwarder.feed(b"%d\n" % number)
        forwarder.feed(build_attempt_mark(""))

    text = noisy.log.render()
    numbers = [int(line.rpartition(" ")[2]) for line in text.splitlines() if " output: " in line]
    assert numbers == list(range(total - len(numbers), total))
    assert len(numbers) == total or len(text) > 0.9 * MAX_LOG_CHARS
    assert (noisy.log.count, following.log.count) == (total, 0)


@pytest.mark.parametrize(
    "middle", ["compiling unit\n" * 300, "word " * 1_500, "x" * 7_600, "word " * 20_000], ids=len
)
def test_long_error_keeps_both_ends_and_masks_them(middle: str) -> None:
    error = RuntimeError(f"Command failed: {middle} password=hunter2secret fatal: disk full")

    stored = describe_failure(build_failure(error))

    assert stored.startswith("RuntimeError: Command failed:")
    assert stored.endswith("fatal: disk full")
    assert "hunter2secret" not in stored
    assert len(stored) <= 2_000


def test_short_error_is_kept_whole() -> None:
    assert describe_failure(build_failure(RuntimeError("disk full"))) == "RuntimeError: disk full"
