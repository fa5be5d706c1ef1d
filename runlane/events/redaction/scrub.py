"""The redaction applied to all events, error messages and log lines.

Fields with a credential name are dropped. Credentials in values are replaced by `***`. The precise rule
matches names by word and preserves hashes; strict mode also applies the rule in `literal`.
Source: Event bridge, Redaction happens at the producer.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum, StrEnum
from math import isfinite
from typing import Final, overload
from uuid import UUID

from runlane.events.redaction.credential_names import classify_name
from runlane.events.redaction.credential_shapes import MIN_SCAN_LENGTH, mask_embedded
from runlane.events.redaction.literal import has_credential_word, is_credential, mask_words_literally
from runlane.events.redaction.tokens import (
    CREDENTIAL_PREFIXES,
    MASK,
    TOKEN,
    TOKEN_LENGTH,
    is_hexadecimal,
    is_runlane_id,
    looks_random,
    mask_words,
)

MAX_DEPTH: Final = 32
"""Values nested more deeply are replaced by `[max depth]`."""

MAX_SCAN_LENGTH: Final = 65_536
"""Longer strings are truncated, so that no unscanned text is kept."""

TRUNCATION_MARKER: Final = "\n[cut]"
_UUID_LENGTH: Final = 36
_MAX_CACHED_NAME_LENGTH: Final = 128
_KEY_CACHE_SIZE: Final = 4096
_HASH_DEPTH: Final = 2
"""Nesting levels in which a field name such as `sha256` marks values as hashes rather than tokens."""

_INTEGERS: Final = (int, bool)
_LISTS: Final = (list, tuple)
_SETS: Final = (set, frozenset)
_CONTAINERS: Final = (dict, *_LISTS, *_SETS, Mapping)
"""Built-in types come first because `isinstance(value, Mapping)` is slow."""

Container = Mapping[object, object] | list[object] | tuple[object, ...] | set[object] | frozenset[object]

Scrubbed = bool | int | float | str | list["Scrubbed"] | dict[str, "Scrubbed"] | None


class Redaction(StrEnum):
    """The redaction mode of a process."""

    PRECISE = "precise"
    STRICT = "strict"


@dataclass(frozen=True, slots=True)
class ScrubResult:
    """A redacted value, the dotted paths of its dropped fields and the number of masked strings."""

    value: Scrubbed
    dropped: tuple[str, ...]
    masked: int = 0


@dataclass(slots=True)
class _Rule:
    is_strict: bool = False


@dataclass(frozen=True, slots=True)
class _Key:
    """The classification of a field name, and the name after redaction."""

    name: str
    is_dropped: bool
    is_hash: bool


_rule: Final = _Rule()
_key_cache: Final[dict[str, _Key]] = {}


def use_redaction(mode: Redaction) -> None:
    """Set the redaction mode for the whole process. Call this once at startup."""
    _rule.is_strict = mode is Redaction.STRICT
    _key_cache.clear()


@overload
def scrub(value: Mapping[str, object]) -> dict[str, Scrubbed]: ...
@overload
def scrub(value: object) -> Scrubbed: ...
def scrub(value: object) -> Scrubbed:
    """Return a redacted copy of `value` that contains only JSON types. Idempotent.

    Bytes become `[n bytes]` and a cycle becomes `[cycle]`. An unknown object becomes the name of its type,
    because its repr could contain a secret.
    """
    return _Scrubber().visit(value, 0)


def scrub_with_paths(value: object) -> ScrubResult:
    """Redact a value like `scrub`, and also report the changes."""
    scrubber = _Scrubber()
    scrubbed = scrubber.visit(value, 0)
    return ScrubResult(scrubbed, tuple(scrubber.dropped), scrubber.masked)


def scrub_text(text: str) -> str:
    """Mask credentials and long tokens in free text, such as an error message. Idempotent."""
    masked = mask_words(mask_embedded(text[:MAX_SCAN_LENGTH]), looks_random)
    if _rule.is_strict:
        masked = mask_words_literally(masked)
    return _truncate(masked) if len(text) > MAX_SCAN_LENGTH or len(masked) > MAX_SCAN_LENGTH else masked


def is_credential_name(key: str) -> bool:
    """Return whether a field with this name is dropped regardless of its value."""
    return _lookup_key(key).is_dropped


class _Scrubber:
    """The state of one recursive redaction."""

    __slots__ = ("_parents", "_path", "dropped", "masked")

    def __init__(self) -> None:
        self.dropped: list[str] = []
        self.masked = 0
        self._parents: list[int] = []
        self._path: list[str] = []

    def visit(self, value: object, hash_depth: int) -> Scrubbed:
        """Redact a value. Hexadecimal strings are treated as hashes while `hash_depth` is positive."""
        if isinstance(value, str):
            return self._text(value if type(value) is str else str(value), hash_depth > 0)
        if value is None or isinstance(value, _INTEGERS):
            return value
        if isinstance(value, _CONTAINERS):
            return self._container(value, hash_depth)
        if isinstance(value, float):
            return value if isfinite(value) else None
        if isinstance(value, bytes | bytearray | memoryview):
            return f"[{len(value)} bytes]"
        if isinstance(value, UUID | datetime | date | Decimal | Enum):
            return self._text(str(value), hash_depth > 0)
        return type(value).__name__

    def _text(self, text: str, is_hash: bool) -> str:
        scrubbed = _scrub_string(text, is_hash)
        if scrubbed != text:
            self.masked += 1
        return scrubbed

    def _container(self, value: Container, hash_depth: int) -> Scrubbed:
        if id(value) in self._parents:
            return "[cycle]"
        if len(self._parents) >= MAX_DEPTH:
            return "[max depth]"
        self._parents.append(id(value))
        try:
            return self._contents(value, hash_depth)
        finally:
            self._parents.pop()

    def _contents(self, value: Container, hash_depth: int) -> Scrubbed:
        if isinstance(value, dict):
            return self._mapping(value, hash_depth - 1)
        if isinstance(value, _SETS):
            return self._items(sorted(value, key=str), hash_depth)
        if isinstance(value, _LISTS):
            return self._items(value, hash_depth)
        return self._mapping(value, hash_depth - 1)

    def _items(self, items: list[object] | tuple[object, ...], hash_depth: int) -> Scrubbed:
        is_hash = hash_depth > 0
        return [
            self._text(item, is_hash) if type(item) is str else self.visit(item, hash_depth) for item in items
        ]

    def _mapping(self, values: Mapping[object, object], hash_depth: int) -> Scrubbed:
        result: dict[str, Scrubbed] = {}
        for name, value in values.items():
            key = _lookup_key(name if isinstance(name, str) else str(self.visit(name, 0)))
            if key.is_dropped:
                self.dropped.append(".".join([*self._path, key.name]))
                continue
            depth = _HASH_DEPTH if key.is_hash else hash_depth
            if type(value) is str:
                result[key.name] = self._text(value, depth > 0)
            elif value is None or isinstance(value, _INTEGERS):
                result[key.name] = value
            else:
                self._path.append(key.name)
                result[key.name] = self.visit(value, depth)
                self._path.pop()
        return result


def _lookup_key(name: str) -> _Key:
    key = _key_cache.get(name)
    if key is None:
        key = _classify_key(name)
        # Long names come from untrusted input and are not worth caching.
        if len(name) <= _MAX_CACHED_NAME_LENGTH:
            if len(_key_cache) >= _KEY_CACHE_SIZE:
                _key_cache.clear()
            _key_cache[name] = key
    return key


def _classify_key(name: str) -> _Key:
    redacted = _scrub_string(name, False)
    kind = classify_name(redacted)
    is_dropped = kind.is_credential or (redacted != name and classify_name(name).is_credential)
    if _rule.is_strict:
        is_dropped = is_dropped or has_credential_word(name)
    return _Key(redacted, is_dropped, kind.is_hash)


def _scrub_string(value: str, is_hash: bool) -> str:
    # Surrounding whitespace must not hide a credential.
    if value.lstrip().startswith(CREDENTIAL_PREFIXES) or (_rule.is_strict and is_credential(value)):
        return MASK
    size = len(value)
    if size < MIN_SCAN_LENGTH or (size == _UUID_LENGTH and value[8] == "-" and is_runlane_id(value)):
        return value
    if is_hash and is_hexadecimal(value) and not _rule.is_strict:
        return value
    masked = mask_embedded(value if size <= MAX_SCAN_LENGTH else value[:MAX_SCAN_LENGTH])
    if size >= TOKEN_LENGTH and _is_token(masked.strip(), is_hash):
        return MASK
    return _truncate(masked) if size > MAX_SCAN_LENGTH or len(masked) > MAX_SCAN_LENGTH else masked


def _is_token(bare: str, is_hash: bool) -> bool:
    return bool(TOKEN.fullmatch(bare)) and not is_runlane_id(bare) and looks_random(bare, is_hash)


def _truncate(text: str) -> str:
    """Truncate a text and append a marker, removing any partial mask at the cut."""
    return text[: MAX_SCAN_LENGTH - len(TRUNCATION_MARKER)].rstrip("*\"'\\") + TRUNCATION_MARKER
