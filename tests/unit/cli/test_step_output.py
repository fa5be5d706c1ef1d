"""Following a log of which only the end is stored."""

import pytest

from runlane.cli.step_output import LogPrinter
from runlane.work.logs import AttemptLog


def test_each_entry_is_printed_once_or_counted_as_missing(capsys: pytest.CaptureFixture[str]) -> None:
    log = AttemptLog()
    printer = LogPrinter(as_json=False)
    attempt = {"step_id": "a", "job_id": "1", "subject": None, "attempt": 1, "error": None}
    printed = []

    for added in (2, 0, 2, 5):  # Three entries fit.
        for _ in range(added):
            log.add("INFO", "shop", "same\n" + "x " * 5_000)
        printer.show({"items": [attempt | {"log": log.render()}]})
        printed.append(capsys.readouterr().out)

    assert [each.count("same") for each in printed] == [2, 0, 2, 3]
    assert printed[-1].startswith("a #1 | (2 entries are left out)")
