"""The one-line form of an error."""

import pytest

from runlane.registry.inspection.outcome import MAX_CAUSE_CHARS, summarize_error
from runlane.registry.jobs.elements import name_element


@pytest.mark.parametrize(
    ("error", "line"),
    [
        ("work.timed_out: Too slow.", "Too slow."),
        ('runlane_sdk.errors.PermanentError: No card.\n  File "shop.py", line 3, in pay', "No card."),
        ("KeyError: 'work.day: 1'", "KeyError: 'work.day: 1'"),
    ],
)
def test_only_runlanes_own_prefix_is_dropped(error: str, line: str) -> None:
    assert summarize_error(error) == line


def test_indented_lines_of_a_message_are_kept_but_those_of_its_traceback_are_not() -> None:
    error = "Invalid: order:\n  amount must be positive\n"
    error += 'Traceback (most recent call last):\n  File "a.py", line 1\n    pay()'

    assert summarize_error(error) == "Invalid: order: amount must be positive"


def test_long_error_keeps_its_end():
    summary = summarize_error(f"POST https://example.com/{'a' * 600} answered 422: postcode missing")

    assert summary.startswith("POST https://example.com/")
    assert summary.endswith("answered 422: postcode missing")
    assert len(summary) == MAX_CAUSE_CHARS


def test_long_elements_differ_by_their_ends_unless_only_the_start_was_loaded():
    folder = "s3://archive/" + "invoices/" * 20

    assert name_element(f"{folder}19.pdf", 1).endswith("/19.pdf")
    assert name_element(f"{folder}19.pdf", 1).startswith("s3://archive/")
    assert name_element(folder * 20, 1).endswith("…")
