"""A compact index of leaked passwords, which is written when the wheel is built.

The index has one bucket for each first byte of a password's SHA-1 hash, after a table of the buckets'
offsets. A bucket holds the next 28 bits of its hashes, sorted, as 16-bit gaps, so a password takes two bytes.
Every listed password is found, and so is one in 18,000 others.

`deploy/build_hook.py` runs this file by itself, so it imports only the standard library.
"""

import struct
from array import array
from collections.abc import Iterable, Iterator
from hashlib import sha1
from importlib.metadata import distribution
from itertools import accumulate
from pathlib import Path
from typing import Final

INDEX_NAME: Final = "leaked-passwords.bin"
_BUCKETS: Final = 256
_OFFSETS: Final = struct.Struct(f"<{_BUCKETS + 1}I")
_MAX_GAP: Final = 0xFFFF


def find_index() -> Path:
    """Return the installed index. It is part of the metadata, so that an editable install has it too."""
    (file,) = (each for each in distribution("runlane").files or () if each.name == INDEX_NAME)
    return Path(file.locate())


def is_listed(index: Path, password: bytes) -> bool:
    bucket, value = _hash(password)
    with index.open("rb") as file:
        offsets = _OFFSETS.unpack(file.read(_OFFSETS.size))
        file.seek(offsets[bucket])
        gaps = file.read(offsets[bucket + 1] - offsets[bucket])
    return value in accumulate(struct.unpack(f"<{len(gaps) // 2}H", gaps))


def write_index(index: Path, passwords: Iterable[bytes]) -> None:
    buckets = [array("I") for _ in range(_BUCKETS)]
    for bucket, value in map(_hash, passwords):
        buckets[bucket].append(value)
    all_gaps = (list(_find_gaps(values)) for values in buckets)
    packed = [struct.pack(f"<{len(gaps)}H", *gaps) for gaps in all_gaps]
    offsets = accumulate(map(len, packed), initial=_OFFSETS.size)
    index.write_bytes(b"".join([_OFFSETS.pack(*offsets), *packed]))


def _hash(password: bytes) -> tuple[int, int]:
    digest = sha1(password, usedforsecurity=False).digest()
    return digest[0], int.from_bytes(digest[1:5]) >> 4


def _find_gaps(values: Iterable[int]) -> Iterator[int]:
    """Yield the gaps between the sorted values. Made-up values split a gap that is too wide."""
    previous = 0
    for value in sorted(values):
        while value - previous > _MAX_GAP:
            previous += _MAX_GAP
            yield _MAX_GAP
        yield value - previous
        previous = value
