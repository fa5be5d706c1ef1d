"""The one-line form of an error."""

import pytest

from runlane.registry.inspection.outcome import summarize_error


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
