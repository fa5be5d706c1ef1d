import json

import pytest

from workflows.display import to_details, to_keyword, to_keywords, to_summary

LINK = " · [Open](https://runlane.example.test/console/runs/1)"


@pytest.mark.parametrize("letter", ["x", "é", "\U0001f600", '"'])
def test_texts_fit_temporals_limits_in_bytes(letter):
    text = letter * 30_000

    assert 300 < len(json.dumps(to_summary(text, LINK))) < 370
    assert to_summary(text, LINK).endswith(f"{letter} ...{LINK}")
    assert 18_000 < len(json.dumps(to_details(text))) < 19_900
    assert 1_500 < len(json.dumps(to_keywords([text] * 100), separators=(",", ":"))) < 2_000


def test_short_texts_stay_whole():
    assert to_summary("charge:\n task:pay", LINK) == f"charge: task:pay{LINK}"
    assert to_keywords(["wait", "task:pay"]) == ["wait", "task:pay"]
    assert to_keyword("é" * 255) == "é" * 255
    assert len(to_keyword("é" * 256)) == 255


def test_link_that_leaves_no_room_is_left_out():
    assert to_summary("order", LINK * 10) == "order"
