"""Output decoding is independent of chunk boundaries."""

import struct

from hypothesis import given
from hypothesis import strategies as st

from runlane.scanning.worker.containers.attachment import OutputDemultiplexer
from runlane.scanning.worker.lines import MAX_LINE_BYTES, LineSplitter

pieces = st.lists(st.tuples(st.booleans(), st.binary(min_size=0, max_size=40)), max_size=20)
cuts = st.lists(st.integers(min_value=1, max_value=30), min_size=1, max_size=20)


def chunks(data: bytes, sizes: list[int]) -> list[bytes]:
    """Split data into chunks, cycling through the given sizes."""
    parts = []
    while data:
        for size in sizes:
            parts.append(data[:size])
            data = data[size:]
    return [chunk for chunk in parts if chunk]


@given(pieces, cuts)
def test_frames_decode_identically_for_any_chunking(sent: list[tuple[bool, bytes]], sizes: list[int]) -> None:
    data = b"".join(struct.pack(">BxxxL", 2 if stderr else 1, len(text)) + text for stderr, text in sent)
    frames = OutputDemultiplexer()

    got = [piece for chunk in chunks(data, sizes) for piece in frames.feed(chunk)]

    for is_stderr in (False, True):
        assert b"".join(text for stderr, text in got if stderr is is_stderr) == b"".join(
            text for stderr, text in sent if stderr is is_stderr
        )


@given(st.binary(max_size=300), cuts)
def test_lines_split_identically_for_any_chunking(output: bytes, sizes: list[int]) -> None:
    splitter = LineSplitter(1_000)

    lines = [line for chunk in chunks(output, sizes) for line in splitter.feed(chunk)]

    whole = output.split(b"\n")
    assert lines + splitter.flush() == (whole if whole[-1] else whole[:-1])
    assert not splitter.limit_exceeded


def test_splitter_enforces_size_and_line_limits() -> None:
    large, long = LineSplitter(3), LineSplitter(MAX_LINE_BYTES * 2)

    assert large.feed(b"ab\ncd\n") == []
    assert long.feed(b"x" * (MAX_LINE_BYTES + 1)) == []
    assert large.limit_exceeded
    assert long.limit_exceeded
