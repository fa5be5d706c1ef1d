"""Record arrays are split only at record boundaries, regardless of their content."""

from collections.abc import Iterator
from itertools import pairwise

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.scanning.tools import staged

pytestmark = pytest.mark.slow

texts = st.text(st.characters(exclude_categories=["Cs"]))
values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text('ab"\\{}[],'), inner, max_size=3),
    max_leaves=8,
)
records = st.lists(values | st.dictionaries(st.text('ab"\\{}[],'), values), max_size=9)


@pytest.fixture(scope="module", autouse=True)
def small_chunks() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(staged, "RECORDS_PER_CHUNK", 2)
        yield


def read(text: bytes, start: int, end: int) -> list[list[object]]:
    return [orjson.loads(b"[" + text[a:b] + b"]") for a, b in staged.chunk_spans(text, start, end)]


@given(records, st.binary(max_size=5))
def test_chunks_concatenate_to_the_original_list(given_records: list[object], around: bytes) -> None:
    text = orjson.dumps(given_records)[1:-1]

    found = read(around + text + around, len(around), len(around) + len(text))

    assert [record for chunk in found for record in chunk] == given_records
    assert all(sum(isinstance(record, dict | list) for record in chunk) <= 2 for chunk in found)


@given(st.binary())
def test_arbitrary_bytes_are_split_in_order_or_rejected(text: bytes) -> None:
    try:
        spans = list(staged.chunk_spans(text, 0, len(text)))
    except ValueError:
        return

    assert all(text[end:start].strip(b" \t\r") == b"," for (_, end), (start, _) in pairwise(spans))
    assert text[: spans[0][0]] == b"" if spans else text == b""
