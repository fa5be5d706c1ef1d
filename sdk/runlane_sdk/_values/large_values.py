"""How a large value is taken out of a run's rows, and put back.

Each large field of an object, or else the whole value, is replaced by a *reference*, such as
`{"bytes": 2000000, "__runlane_large__": "<SHA-256 of its JSON text>"}`. Equal texts get the same reference,
so a result that becomes the next run's input is stored only once. A part that merely looks like a reference
is taken out too, so every reference in a stored value is a real one.

Source: `docs/concepts/workflows.md`, "Large values".
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from runlane_sdk._values.round_trip import in_stored_order
from runlane_sdk._values.snapshots import find_fields

LARGE_KEY: Final = "__runlane_large__"
DIGEST: Final = r"^[0-9a-f]{64}$"

MAX_INLINE_BYTES: Final = 256 * 1024
MAX_INLINE_INPUT_BYTES: Final = 64 * 1024
"""Up to these sizes, a value stays in its row. An input gets less, because each job's payload repeats it."""

REFERENCE_BYTES: Final = 104

LoadText = Callable[[str], str]
"""Returns the JSON text of a large value, given its digest.

The test fixture keeps values whole. It returns an empty text, which leaves an imitation as it is.
"""


@dataclass(slots=True)
class Splitter:
    """Takes the large parts out of values, and collects their JSON `texts` by digest."""

    max_bytes: int = MAX_INLINE_BYTES
    texts: dict[str, str] = field(default_factory=dict)

    def split(self, value: Any) -> Any:
        """Return JSON values with references in place of their large parts. They must have none yet."""
        text = _encode(value)
        if self._fits(text):
            return value
        if isinstance(value, dict) and self._can_fit(value):
            return self._split_fields(in_stored_order(value), _encode)
        return self._refer(_encode(in_stored_order(value)))

    def split_input(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Like `split`, but keep the name of each field, by which a step's parameters are filled."""
        if self._fits(_encode(values)):
            return dict(values)
        return self._split_fields(in_stored_order(dict(values)), _encode)

    def split_snapshot(self, snapshot: str | None) -> str | None:
        """Like `split`, for a snapshot. Raises `ValueError` if a large one is no JSON."""
        if snapshot is None or self._fits(snapshot):
            return snapshot
        parsed = json.loads(snapshot)
        fields = find_fields(parsed)
        if fields is not None and self._can_fit(fields):
            parts = dict(fields)
            fields.clear()
            if self._fits(_encode_snapshot(parsed)):
                fields.update(self._split_fields(parts, _encode_snapshot))
                return _encode_snapshot(parsed)
        return _encode_snapshot(self._refer(snapshot))

    def _fits(self, text: str) -> bool:
        return len(text) <= self.max_bytes and len(text.encode()) <= self.max_bytes and LARGE_KEY not in text

    def _can_fit(self, fields: Mapping[str, object]) -> bool:
        return measure_references(fields) <= self.max_bytes

    def _split_fields(self, fields: dict[str, Any], encode: Callable[[object], str]) -> dict[str, Any]:
        """Replace the largest fields until the rest fits."""
        texts = {name: encode(each) for name, each in fields.items()}
        sizes = {name: len(text.encode()) for name, text in texts.items()}
        total = sum(len(name) + size + 4 for name, size in sizes.items())
        kept = dict(fields)
        for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
            is_imitation = name == LARGE_KEY or LARGE_KEY in texts[name]
            if is_imitation or (total > self.max_bytes and sizes[name] > REFERENCE_BYTES):
                kept[name] = self._refer(texts[name])
                total -= sizes[name] - REFERENCE_BYTES
        return kept

    def _refer(self, text: str) -> dict[str, object]:
        data = text.encode()
        digest = hashlib.sha256(data).hexdigest()
        self.texts[digest] = text
        return {"bytes": len(data), LARGE_KEY: digest}


def _encode(value: object) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def _encode_snapshot(part: object) -> str:
    return json.dumps(part, separators=(",", ":"))


def measure_references(fields: Mapping[str, object]) -> int:
    """Return the size of an object in which every field is a reference."""
    return sum(len(name) + 4 + REFERENCE_BYTES for name in fields)


def is_reference(value: object) -> bool:
    return (
        isinstance(value, dict)
        and isinstance(value.get(LARGE_KEY), str)
        and isinstance(value.get("bytes"), int)
    )


def find_references(stored: Any, path: str = "") -> Iterator[tuple[str, str, int]]:
    """Yield the dotted path, the digest and the size in bytes of each reference in stored JSON values."""
    if is_reference(stored):
        yield path, stored[LARGE_KEY], stored["bytes"]
    elif isinstance(stored, dict | list):
        for key, each in stored.items() if isinstance(stored, dict) else enumerate(stored):
            if isinstance(each, dict | list):
                yield from find_references(each, f"{path}.{key}" if path else str(key))


def list_digests(stored: object, snapshot: str | None = None) -> set[str]:
    """Return the digests of the large values to which stored JSON values and their snapshot refer."""
    parts = json.loads(snapshot) if snapshot and LARGE_KEY in snapshot else None
    return {digest for _, digest, _ in find_references([stored, parts])}


def replace_references(stored: Any, replace: Callable[[str, int], object]) -> Any:
    """Return stored JSON values with `replace(digest, size)` in place of each reference."""
    if is_reference(stored):
        return replace(stored[LARGE_KEY], stored["bytes"])
    if isinstance(stored, dict):
        return {key: replace_references(each, replace) for key, each in stored.items()}
    return [replace_references(each, replace) for each in stored] if isinstance(stored, list) else stored


def expand(stored: Any, load: LoadText) -> Any:
    """Undo `Splitter.split`."""
    if is_reference(stored) and (text := load(stored[LARGE_KEY])):
        return json.loads(text)
    if isinstance(stored, dict):
        return {key: expand(each, load) for key, each in stored.items()}
    return [expand(each, load) for each in stored] if isinstance(stored, list) else stored


def expand_snapshot(snapshot: str | None, load: LoadText) -> str | None:
    """Undo `Splitter.split_snapshot`."""
    if not (snapshot and LARGE_KEY in snapshot):
        return snapshot
    return _encode_snapshot(expand(json.loads(snapshot), load))


def describe_references(stored: Any) -> Any:
    """Return stored JSON values for a person to read, with a text such as `(2.1 MB)` for each reference."""
    return replace_references(stored, lambda _, size: f"({format_size(size)})")


def format_size(size_bytes: int) -> str:
    if size_bytes < 1_000:
        return f"{size_bytes} bytes"
    return f"{size_bytes / 1e6:.1f} MB" if size_bytes >= 999_500 else f"{size_bytes / 1e3:.0f} kB"
