import pytest

from runlane.core.durations import describe_duration


@pytest.mark.parametrize(
    ("seconds", "text"), [(0, "0 s"), (59.9, "59 s"), (60, "1 min"), (7_199, "1 h"), (172_800, "2 d")]
)
def test_duration_is_rounded_down_to_its_largest_unit(seconds, text):
    assert describe_duration(seconds) == text
