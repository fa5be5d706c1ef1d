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

from runlane.events.redaction.credential_names import judge_name
from runlane.events.redaction.credential_shapes import LEAST, mask_inside
from runlane.events.redaction.literal import is_credential, is_named_like_a_credential, mask_words_literally
from runlane.events.redaction.tokens import (
    CREDENTIAL_PREFIXES,
    MASK,
    TOKEN,
    TOKEN_LENGTH,
    is_hexadecimal,
    is_own_name,
    looks_random,
    mask_words,
)

MAX_DEPTH: Final = 32
"""Values nested more deeply are replaced by `[max depth]`."""

MAX_SCANNED: Final = 65_536
"""Longer strings are truncated, so that no unscanned text is kept."""

CUT_MARK: Final = "\n[cut]"
_UUID_LENGTH: Final = 36
_CACHED_NAME: Final = 128
_KNOWN: Final = 4096
_HASH_REACH: Final = 2
"""A hash name applies to its value and to the values of an object directly below it."""

_WHOLE: Final = (int, bool)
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
class Scrub:
    """A redacted value, the paths of its dropped fields (`changes.password`) and a count of masked
    strings.
    """

    value: Scrubbed
    dropped: tuple[str, ...]
    masked: int = 0


@dataclass(slots=True)
class _Rule:
    is_strict: bool = False


@dataclass(frozen=True, slots=True)
class _Key:
    """The classification of a field name, and the name after redaction."""

    shown: str
    is_dropped: bool
    is_hash: bool


_rule: Final = _Rule()
_known: Final[dict[str, _Key]] = {}


def use_redaction(mode: Redaction) -> None:
    """Set the redaction mode for the whole process. Call this once at startup."""
    _rule.is_strict = mode is Redaction.STRICT
    _known.clear()


@overload
def scrub(value: Mapping[str, object]) -> dict[str, Scrubbed]: ...
@overload
def scrub(value: object) -> Scrubbed: ...
def scrub(value: object) -> Scrubbed:
    """Return a redacted copy of `value` that contains only JSON types. Idempotent.

    Bytes become `[n bytes]` and a cycle becomes `[cycle]`. An unknown object becomes the name of its type,
    because its repr could contain a secret.
    """
    return _Walk().of(value, 0)


def scrub_with_paths(value: object) -> Scrub:
    """Redact a value like `scrub`, and also report the changes."""
    walk = _Walk()
    scrubbed = walk.of(value, 0)
    return Scrub(scrubbed, tuple(walk.dropped), walk.masked)


def scrub_text(text: str) -> str:
    """Mask credentials and long tokens in free text, such as an error message. Idempotent."""
    masked = mask_words(mask_inside(text[:MAX_SCANNED]), looks_random)
    if _rule.is_strict:
        masked = mask_words_literally(masked)
    return _cut(masked) if len(text) > MAX_SCANNED or len(masked) > MAX_SCANNED else masked


def is_credential_name(key: str) -> bool:
    """Return whether a field with this name is dropped regardless of its value."""
    return _key(key).is_dropped


class _Walk:
    """The state of one recursive redaction."""

    __slots__ = ("_parents", "_path", "dropped", "masked")

    def __init__(self) -> None:
        self.dropped: list[str] = []
        self.masked = 0
        self._parents: list[int] = []
        self._path: list[str] = []

    def of(self, value: object, reach: int) -> Scrubbed:
        """Redact a value. Hexadecimal strings are treated as hashes while `hash_depth` is positive."""
        if isinstance(value, str):
            return self._text(value if type(value) is str else str(value), reach > 0)
        if value is None or isinstance(value, _WHOLE):
            return value
        if isinstance(value, _CONTAINERS):
            return self._container(value, reach)
        if isinstance(value, float):
            return value if isfinite(value) else None
        if isinstance(value, bytes | bytearray | memoryview):
            return f"[{len(value)} bytes]"
        if isinstance(value, UUID | datetime | date | Decimal | Enum):
            return self._text(str(value), reach > 0)
        return type(value).__name__

    def _text(self, text: str, is_hash: bool) -> str:
        scrubbed = _scrub_string(text, is_hash)
        if scrubbed != text:
            self.masked += 1
        return scrubbed

    def _container(self, value: Container, reach: int) -> Scrubbed:
        if id(value) in self._parents:
            return "[cycle]"
        if len(self._parents) >= MAX_DEPTH:
            return "[max depth]"
        self._parents.append(id(value))
        try:
            return self._inside(value, reach)
        finally:
            self._parents.pop()

    def _inside(self, value: Container, reach: int) -> Scrubbed:
        if isinstance(value, dict):
            return self._mapping(value, reach - 1)
        if isinstance(value, _SETS):
            return self._items(sorted(value, key=str), reach)
        if isinstance(value, _LISTS):
            return self._items(value, reach)
        return self._mapping(value, reach - 1)

    def _items(self, items: list[object] | tuple[object, ...], reach: int) -> Scrubbed:
        is_hash = reach > 0
        return [self._text(item, is_hash) if type(item) is str else self.of(item, reach) for item in items]

    def _mapping(self, values: Mapping[object, object], reach: int) -> Scrubbed:
        kept: dict[str, Scrubbed] = {}
        for name, value in values.items():
            key = _key(name if isinstance(name, str) else str(self.of(name, 0)))
            if key.is_dropped:
                self.dropped.append(".".join([*self._path, key.shown]))
                continue
            inside = _HASH_REACH if key.is_hash else reach
            if type(value) is str:
                kept[key.shown] = self._text(value, inside > 0)
            elif value is None or isinstance(value, _WHOLE):
                kept[key.shown] = value
            else:
                self._path.append(key.shown)
                kept[key.shown] = self.of(value, inside)
                self._path.pop()
        return kept


def _key(name: str) -> _Key:
    key = _known.get(name)
    if key is None:
        key = _read_key(name)
        # Long names come from untrusted input and are not worth caching.
        if len(name) <= _CACHED_NAME:
            if len(_known) >= _KNOWN:
                _known.clear()
            _known[name] = key
    return key


def _read_key(name: str) -> _Key:
    shown = _scrub_string(name, False)
    judged = judge_name(shown)
    is_dropped = judged.is_credential or (shown != name and judge_name(name).is_credential)
    if _rule.is_strict:
        is_dropped = is_dropped or is_named_like_a_credential(name)
    return _Key(shown, is_dropped, judged.is_hash)


def _scrub_string(value: str, is_hash: bool) -> str:
    # Surrounding whitespace must not hide a credential.
    if value.lstrip().startswith(CREDENTIAL_PREFIXES) or (_rule.is_strict and is_credential(value)):
        return MASK
    size = len(value)
    if size < LEAST or (size == _UUID_LENGTH and value[8] == "-" and is_own_name(value)):
        return value
    if is_hash and is_hexadecimal(value) and not _rule.is_strict:
        return value
    masked = mask_inside(value if size <= MAX_SCANNED else value[:MAX_SCANNED])
    if size >= TOKEN_LENGTH and _is_token(masked.strip(), is_hash):
        return MASK
    return _cut(masked) if size > MAX_SCANNED or len(masked) > MAX_SCANNED else masked


def _is_token(bare: str, is_hash: bool) -> bool:
    return bool(TOKEN.fullmatch(bare)) and not is_own_name(bare) and looks_random(bare, is_hash)


def _cut(text: str) -> str:
    """Truncate a text and append a marker, removing any partial mask at the cut."""
    return text[: MAX_SCANNED - len(CUT_MARK)].rstrip("*\"'\\") + CUT_MARK
