"""The one-line form of an error."""

import pytest

from runlane.registry.inspection.outcome import summarize_error


@pytest.mark.parametrize(
    ("error", "line"),
    [
        ("work.timed_out: Too slow.", "Too slow."),
        ("runlane_sdk.errors.PermanentError: No card.\n  shop.py:3 in pay", "No card."),
        ("KeyError: 'work.day: 1'", "KeyError: 'work.day: 1'"),
    ],
)
def test_only_runlanes_own_prefix_is_dropped(error: str, line: str) -> None:
    assert summarize_error(error) == line
