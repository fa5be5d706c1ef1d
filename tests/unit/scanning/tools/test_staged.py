"""Extraction of one job's lines from a batch's staged result."""

import pytest

from runlane.scanning.tools.staged import TooManyBytes, filter_lines

OWN = b'{"job":"a","attempt":1,"records":[{"n":1}]}\n'
OTHERS = b'{"job":"b","attempt":1,"records":["{\\"job\\":\\"a\\",\\"attempt\\":1,"]}\n'
PREFIX = b'{"job":"a","attempt":1,'


def test_only_lines_with_the_prefix_are_returned() -> None:
    body = OTHERS + OWN + OTHERS + OWN + b'{"job":"a","attempt":12,"records":[]}'

    assert filter_lines(body, PREFIX, 1_000) == OWN + OWN
    assert filter_lines(OTHERS, PREFIX, 1_000) == b""


def test_last_line_needs_no_newline() -> None:
    assert filter_lines(OTHERS + OWN[:-1], PREFIX, 1_000) == OWN[:-1]


def test_exceeding_the_size_limit_raises() -> None:
    with pytest.raises(TooManyBytes):
        filter_lines(OWN + OWN, PREFIX, len(OWN))
