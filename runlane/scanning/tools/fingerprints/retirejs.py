"""The patterns of the feed `retirejs`, which recognize JavaScript libraries and their versions.

Source: retire.js (Apache 2.0), `repository/jsrepository.json`.
"""

import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

import re2

from runlane.scanning.tools.checks.model import compile_pattern, compile_set, find_all

CONTENT: Final = "script"
URL: Final = "script-url"
PLACES: Final = {"filecontent": CONTENT, "filecontentreplace": CONTENT, "uri": URL, "filename": URL}
"""Where each kind of extractor applies. The others need a browser or a parser."""

MAX_CPU_S: Final = 2.0
"""The processor time for one script. A crafted one takes hundreds of times as long as a real one."""

_WINDOW_BYTES: Final = 65_536
_OVERLAP_BYTES: Final = 12_288
_LONG_REPETITION: Final = re.compile(r"((?<!\\)\.|\[[^\[\]]+\])\{(\d{1,3}),(\d{4})\}(\??)")
_MAX_REPETITION: Final = 1_000
_VERSION: Final = re.compile(r"\d{1,9}(?:\.\d{1,9}){1,3}(?:[.-]?(?:alpha|beta|rc)[.-]?\d{0,3}(?<![.-]))?")
_LOOKBEHIND: Final = re.compile(r"\(\?<=[^()]*\)")
_BACKREFERENCE: Final = re.compile(r"(?<!\\)\\[1-9]")
_GROUP: Final = re.compile(r"\$(\d)")
_MAX_COPIES: Final = 20
"""The matches of one pattern that are read in a window. A bundle may hold several versions of a library."""


@dataclass(frozen=True, slots=True)
class _Patterns:
    entries: list[Mapping[str, Any]]
    select: Callable[[bytes], list[int] | None]


_PATTERNS: Final[dict[str, list[_Patterns]]] = {}


def convert_extractor(library: str, kind: str, text: str) -> dict[str, str] | None:
    """Translate a JavaScript pattern to an entry for `use_patterns`. Return None if RE2 cannot express it."""
    template = "$1"
    if kind == "filecontentreplace":
        text, _, template = text[1:-1].rpartition("/")
    elif kind == "filename":
        text = f"/(?:{text})$"
    # RE2 has neither. The first only repeats what a version looks like, and the second a variable's name.
    text = _BACKREFERENCE.sub(r"[\\w$]+", _LOOKBEHIND.sub("", text))
    text = _LONG_REPETITION.sub(_split_repetition, text)
    pattern = "(?-s)" + text.replace("§§version§§", "[0-9][0-9.a-z_-]+")
    try:
        groups = compile_pattern(pattern).groups
    except ValueError:
        return None
    if any(int(number) > groups for number in _GROUP.findall(template)):
        return None
    return {"place": PLACES[kind], "library": library, "pattern": pattern, "version": template}


def _split_repetition(match: re.Match[str]) -> str:
    """Write `.{1,1500}` as `.{1,1000}.{0,500}`, because RE2 counts no higher."""
    atom, minimum, maximum, lazy = match.groups()
    return "".join(
        f"{atom}{{{0 if done else minimum},{min(_MAX_REPETITION, int(maximum) - done)}}}{lazy}"
        for done in range(0, int(maximum), _MAX_REPETITION)
    )


def use_patterns(entries: Iterable[Mapping[str, Any]]) -> None:
    """Replace the patterns of this process with entries of `convert_extractor`."""
    by_place: dict[str, list[Mapping[str, Any]]] = {}
    for entry in entries:
        by_place.setdefault(entry["place"], []).append(entry)
    _PATTERNS.clear()
    for place, own in by_place.items():
        _PATTERNS[place] = list(_compile_sets(own))


def _compile_sets(entries: list[Mapping[str, Any]]) -> Iterator[_Patterns]:
    """Combine patterns into as few sets as RE2's memory limit allows. A single one always fits."""
    try:
        yield _Patterns(entries, compile_set(tuple(each["pattern"] for each in entries)))
    except re2.error:
        yield from _compile_sets(entries[::2])
        yield from _compile_sets(entries[1::2])


def is_loaded() -> bool:
    return bool(_PATTERNS)


def find_libraries(place: str, data: bytes) -> Iterator[tuple[str, str]]:
    """Yield the name and version of each library in a script's `CONTENT` or `URL`, perhaps repeatedly.

    Raises:
        TimeoutError: The rest of the script was not read within `MAX_CPU_S`.
    """
    deadline = time.thread_time() + MAX_CPU_S
    for start in range(0, len(data), _WINDOW_BYTES - _OVERLAP_BYTES):
        if time.thread_time() > deadline:
            raise TimeoutError
        window = data[start : start + _WINDOW_BYTES]
        sets = _PATTERNS.get(place, ())
        for entry in (each.entries[index] for each in sets for index in each.select(window) or ()):
            for match in islice(find_all(entry["pattern"], window), _MAX_COPIES):
                # The window's end may have cut a version. The next window has all of it.
                if match.end() < _WINDOW_BYTES and (version := _read_version(match, entry["version"])):
                    yield entry["library"], version


def _read_version(match: re.Match[bytes], template: str) -> str | None:
    """Fill a template such as `$1.$2`, and drop what follows the version, such as `.min`."""
    text = _GROUP.sub(lambda group: (match[int(group[1])] or b"").decode("latin-1"), template)
    version = _VERSION.match(text)
    return version[0] if version else None
