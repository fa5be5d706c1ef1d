"""Large results are parsed in steps that are short enough to let heartbeats through."""

from unittest.mock import Mock

import pytest

from activities import staged_results
from activities.staged_results import LargeList, LargeRecords, parse_large
from runlane.scanning.tools import Category
from runlane.scanning.tools.staged import RECORDS_PER_CHUNK

COUNT = 2 * RECORDS_PER_CHUNK + 1


def repeat(value: bytes) -> LargeList:
    body = b",".join([value] * COUNT)
    return LargeList.from_range(body, 0, len(body))


@pytest.mark.parametrize("value", [b"{}", b"0", b'""'])
def test_malformed_records_of_any_type_are_parsed_in_batches(value: bytes) -> None:
    records = LargeRecords(Category.SUBDOMAINS, repeat(value))

    assert len(list(records.batches())) == 3
    assert sum(records.count()[1].values()) == COUNT


@pytest.mark.parametrize("category", [Category.BENCH, Category.SCREENSHOT])
def test_merge_without_pauses_has_nothing_left_to_parse(
    category: Category, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed = parse_large(category, repeat(b"{}"))
    monkeypatch.setattr(staged_results, "parse_records", Mock(side_effect=AssertionError))

    assert (list(parsed.records), sum(parsed.reasons.values())) == ([], COUNT)
