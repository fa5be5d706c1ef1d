"""Output decoding is independent of chunk boundaries."""

import struct

from hypothesis import given
from hypothesis import strategies as st

from runlane.scanner.containers.attachment import Frames
from runlane.scanner.lines import MAX_LINE_BYTES, Splitter

pieces = st.lists(st.tuples(st.booleans(), st.binary(min_size=0, max_size=40)), max_size=20)
cuts = st.lists(st.integers(min_value=1, max_value=30), min_size=1, max_size=20)


def chunks(data: bytes, sizes: list[int]) -> list[bytes]:
    """Split data into chunks, cycling through the given sizes."""
    found = []
    while data:
        for size in sizes:
            found.append(data[:size])
            data = data[size:]
    return [chunk for chunk in found if chunk]


@given(pieces, cuts)
def test_frames_decode_identically_for_any_chunking(sent: list[tuple[bool, bytes]], sizes: list[int]) -> None:
    data = b"".join(struct.pack(">BxxxL", 2 if bad else 1, len(text)) + text for bad, text in sent)
    frames = Frames()

    got = [piece for chunk in chunks(data, sizes) for piece in frames.feed(chunk)]

    for is_diagnostics in (False, True):
        assert b"".join(text for bad, text in got if bad is is_diagnostics) == b"".join(
            text for bad, text in sent if bad is is_diagnostics
        )


@given(st.binary(max_size=300), cuts)
def test_lines_split_identically_for_any_chunking(output: bytes, sizes: list[int]) -> None:
    splitter = Splitter(1_000)

    lines = [line for chunk in chunks(output, sizes) for line in splitter.feed(chunk)]

    whole = output.split(b"\n")
    assert lines + splitter.rest() == (whole if whole[-1] else whole[:-1])
    assert not splitter.is_over


def test_splitter_enforces_size_and_line_limits() -> None:
    much, long = Splitter(3), Splitter(MAX_LINE_BYTES * 2)

    assert much.feed(b"ab\ncd\n") == []
    assert long.feed(b"x" * (MAX_LINE_BYTES + 1)) == []
    assert much.is_over
    assert long.is_over
