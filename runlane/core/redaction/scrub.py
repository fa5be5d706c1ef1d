"""Removal of credentials from all events, error messages and log lines.

A field with a name such as `password` is dropped. A credential inside a value is replaced by `***`. Strict
mode also hides some harmless data, such as hashes and a field named `tokenizer`; see the `literal` module.

Source: event bridge specification, "Redaction happens at the producer".
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum, StrEnum
from math import isfinite
from typing import Final, overload
from uuid import UUID

from runlane.core.redaction.command_lines import mask_arguments
from runlane.core.redaction.credential_names import NameKind, classify_name
from runlane.core.redaction.credential_shapes import MIN_SCAN_LENGTH, mask_embedded
from runlane.core.redaction.encodings import mask_base64, mask_escaped
from runlane.core.redaction.literal import has_credential_word, is_credential, mask_words_literally
from runlane.core.redaction.named_values import ASSIGNED, has_name_hint
from runlane.core.redaction.tokens import (
    CREDENTIAL_PREFIXES,
    MASK,
    TOKEN,
    TOKEN_LENGTH,
    UUID_PATTERN,
    is_hexadecimal,
    is_name_at,
    is_runlane_id,
    looks_random,
    mask_words,
)
from runlane.core.redaction.values import MAX_INSPECTED_LENGTH, ValuePredicate

MAX_DEPTH: Final = 32
"""Values nested more deeply are replaced by `[max depth]`."""

MAX_SCAN_LENGTH: Final = 65_536
"""Longer strings are truncated, so that no unscanned text is kept."""

TRUNCATION_MARKER: Final = "\n[cut]"
_MAX_CACHED_NAME_LENGTH: Final = 128
_KEY_CACHE_SIZE: Final = 4096
_HASH_DEPTH: Final = 2
"""Nesting levels in which a field name such as `sha256` marks values as hashes rather than tokens."""

_HOST: Final = r"(?>[a-z0-9-]{1,63}+\.){1,8}+[a-z]{2,24}+"
_is_plain: Final = re.compile(
    rf"[A-Z]?+[a-z0-9._]{{0,19}}+|[0-9:.TZ+-]{{1,39}}+|{UUID_PATTERN}"
    rf"|https?://(?!.*hook)(?!.*/bot){_HOST}(?>/[a-z0-9.]{{0,15}}+){{1,8}}+|(?!sk-){_HOST}"
).fullmatch
"""A fast path for the commonest values: words, numbers, addresses, timestamps, UUIDs, hosts and URLs."""

_is_short_words: Final = re.compile(
    r"(?>[A-Za-z0-9/=]{0,15}+(?:[ .,;]|:(?!/))){0,64}+[A-Za-z0-9/=]{0,15}+"
).fullmatch
"""Text without long words, flags and URLs, in which only a name or `AKIA` can introduce a credential."""

_RUN_KEY: Final = re.compile(rf"('{UUID_PATTERN}' (?:already has|has|with) the key '[^'\n]{{1,300}}')")
"""How Runlane's own messages name a run's key. It can look like a token, but every list of runs shows it."""

_MAX_PASSES: Final = 4
_PAIR_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}")
_FIELD_NAME: Final = re.compile(r"[a-z_.:-]{0,32}")
_NAME_FIELDS: Final = ("name", "Name", "key", "Key")
_VALUE_FIELDS: Final = ("value", "Value")

_INTEGERS: Final = (int, bool)
_LISTS: Final = (list, tuple)
_SETS: Final = (set, frozenset)
_BUILT_IN_CONTAINERS: Final = (dict, *_LISTS, *_SETS)
"""These are tested first because `isinstance(value, Mapping)` is slow."""

Scrubbed = bool | int | float | str | list["Scrubbed"] | dict[str, "Scrubbed"] | None


class Redaction(StrEnum):
    """How aggressively a process removes credentials. `STRICT` also hides harmless values such as hashes."""

    PRECISE = "precise"
    STRICT = "strict"


@dataclass(frozen=True, slots=True)
class ScrubResult:
    """The result of removing credentials from a value.

    It holds the cleaned value, and the dotted paths of the dropped fields and of the masked or cut values.
    The elements of a list have the path of that list.
    """

    value: Scrubbed
    dropped: tuple[str, ...]
    masked: tuple[str, ...]


@dataclass(slots=True)
class _Rule:
    is_strict: bool = False


@dataclass(frozen=True, slots=True)
class _Key:
    """The redaction rules for one field name, such as whether fields with that name are dropped.

    `name` is the field name to output. If the original name itself contains a secret, that part is masked.
    """

    name: str
    is_dropped: bool
    is_hash: bool
    is_count: bool
    """Whether a number is kept although the field is otherwise dropped, as for `input_tokens`."""
    is_secret: ValuePredicate | None
    """For a name that may or may not denote a credential, the test of its value."""


_rule: Final = _Rule()
_key_cache: Final[dict[str, _Key]] = {}
_ordinary_keys: Final[dict[object, _Key]] = {}
"""The cached keys whose names are kept unchanged and say nothing about credentials."""


def use_redaction(mode: Redaction) -> None:
    """Set the redaction mode for the whole process. Call this once at startup."""
    _rule.is_strict = mode is Redaction.STRICT
    _key_cache.clear()
    _ordinary_keys.clear()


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
    """Remove credentials from a value, and report the paths that were dropped or masked."""
    scrubber = _Scrubber()
    scrubbed = scrubber.visit(value, 0)
    return ScrubResult(scrubbed, tuple(scrubber.dropped), tuple(scrubber.masked))


def is_plain_record(values: Mapping[str, object]) -> bool:
    """Cheaply check whether a flat mapping is certainly free of credentials and needs no redaction.

    False only means that the mapping needs the full check.
    """
    # Two fields may be a name and its value.
    if len(values) == 2 or not values.keys() <= _ordinary_keys.keys():
        return False
    for value in values.values():
        if not (_is_plain(value) if type(value) is str else value is None or type(value) is int):
            return False
    return True


def scrub_text(text: str) -> str:
    """Mask credentials and long tokens in free text, such as an error message. Idempotent."""
    parts = _RUN_KEY.split(text[:MAX_SCAN_LENGTH])
    parts[::2] = [_repeat_until_stable(_mask_text, each) for each in parts[::2]]
    masked = "".join(parts)
    return _truncate(masked) if len(text) > MAX_SCAN_LENGTH or len(masked) > MAX_SCAN_LENGTH else masked


def scrub_excerpt(text: str, max_chars: int) -> str:
    """Return the first `max_chars` characters of the redacted text, at a cost proportional to that number."""
    # Read beyond the excerpt, because a credential that is cut in half may not be recognized.
    window = text[: 4 * max_chars]
    masked = scrub_text(window)
    if len(window) < len(text):  # Masking can move the window's last word, which is cut, into the excerpt.
        masked = masked[: max(masked.rfind(" "), len(masked) - max_chars, 0)] + TRUNCATION_MARKER
    return masked[:max_chars]


def _mask_text(text: str) -> str:
    return mask_escaped(_mask_decoded_text(text), _mask_decoded_text)


def _mask_decoded_text(text: str) -> str:
    masked = mask_base64(mask_words(mask_embedded(text), looks_random))
    return mask_words_literally(masked) if _rule.is_strict else masked


def _mask_value(text: str) -> str:
    """Mask credentials in the text of one field.

    Random-looking words are masked only if the text has several words. A field that holds just an id or a URL
    is therefore not mistaken for a token.
    """
    masked = mask_embedded(text)
    bare = masked.strip()
    if " " in bare or "\n" in bare:
        masked = mask_words(masked, looks_random)
    return mask_escaped(masked, mask_embedded)


def _repeat_until_stable(mask: Callable[[str], str], text: str) -> str:
    """Apply `mask` repeatedly until the text stops changing, at most `_MAX_PASSES` times.

    Masking one credential can make another one next to it recognizable.
    """
    for _ in range(_MAX_PASSES):
        previous, text = text, mask(text)
        if text == previous:
            break
    return text


def is_credential_name(key: str) -> bool:
    """Return whether a field with this name, such as `password`, is dropped regardless of its value."""
    return _lookup_key(key).is_dropped


class _Scrubber:
    """Walks through a nested value and removes credentials. Tracks the dropped fields and masked strings."""

    __slots__ = ("_parents", "dropped", "masked")

    def __init__(self) -> None:
        self.dropped: list[str] = []
        self.masked: list[str] = []
        # The ids of the enclosing containers, outermost first, and the name of the field that holds each.
        self._parents: dict[int, str | None] = {}

    def visit(self, value: object, hash_depth: int, field: str | None = None) -> Scrubbed:
        """Return a copy of `value` without credentials. `field` is the value's key, if it is in a mapping.

        `hash_depth` is positive if the value is in or just below a field with a name such as `sha256`.
        Hexadecimal strings are then assumed to be hashes and are not masked.
        """
        if not isinstance(value, _BUILT_IN_CONTAINERS):
            if isinstance(value, str):
                return self._text(value if type(value) is str else str(value), hash_depth > 0, field)
            if value is None or isinstance(value, _INTEGERS):
                return value
            if not isinstance(value, Mapping):
                return self._convert(value, hash_depth > 0, field)
        parents, identity = self._parents, id(value)
        if identity in parents:
            return "[cycle]"
        if len(parents) >= MAX_DEPTH:
            self.masked.append(self._path(field))
            return "[max depth]"
        parents[identity] = field
        if type(value) is dict:
            result = self._mapping(value, hash_depth - 1)
        elif isinstance(value, _LISTS):
            result = self._items(value, hash_depth)
        elif isinstance(value, _SETS):
            result = self._items(sorted(value, key=str), hash_depth)
        else:
            result = self._mapping(value, hash_depth - 1)
        del parents[identity]
        return result

    def _path(self, field: str | None = None) -> str:
        return ".".join(name for name in (*self._parents.values(), field) if name is not None)

    def _convert(self, value: object, is_hash: bool, field: str | None) -> Scrubbed:
        """Convert a value such as a float, bytes or a UUID to one that JSON can represent."""
        if isinstance(value, float):
            return value if isfinite(value) else None
        if isinstance(value, bytes | bytearray | memoryview):
            return f"[{len(value)} bytes]"
        if isinstance(value, UUID | datetime | date | Decimal | Enum):
            return self._text(str(value), is_hash, field)
        return type(value).__name__

    def _text(self, text: str, is_hash: bool, field: str | None = None) -> str:
        scrubbed = _scrub_string(text, is_hash)
        if scrubbed != text:
            self.masked.append(self._path(field))
        return scrubbed

    def _items(self, items: list[object] | tuple[object, ...], hash_depth: int) -> Scrubbed:
        result: list[Scrubbed] = []
        for item in items:
            if type(item) is str:
                result.append(item if _is_plain(item) else self._text(item, hash_depth > 0))
            else:
                result.append(self.visit(item, hash_depth))
        if len(result) == 2 and type(result[0]) is str and _names_secret(result[0], result[1]):
            self.masked.append(self._path())
            return [result[0], MASK]
        for scrubbed in result:
            if type(scrubbed) is not str:
                break
            if scrubbed and scrubbed[0] == "-":
                return self._arguments(result)
        return result

    def _arguments(self, items: list[Scrubbed]) -> Scrubbed:
        texts = [item if isinstance(item, str) else "" for item in items]
        changes = list(zip(texts, mask_arguments(texts), strict=True))
        self.masked += [self._path() for text, new in changes if text != new]
        return [item if text == new else new for item, (text, new) in zip(items, changes, strict=True)]

    def _mapping(self, values: Mapping[object, object], hash_depth: int) -> Scrubbed:
        result: dict[str, Scrubbed] = {}
        for name, value in values.items():
            key = _ordinary_keys.get(name)
            if key is None:
                self._add_field(result, name, value, hash_depth)
            elif type(value) is str:
                # A short string can be masked only for its prefix, which is cheaper to test than a pattern.
                is_harmless = len(value) < MIN_SCAN_LENGTH and "sk-" not in value and "AKIA" not in value
                if is_harmless or _is_plain(value):
                    result[key.name] = value
                else:
                    result[key.name] = self._text(value, key.is_hash or hash_depth > 0, key.name)
            elif type(value) is int:
                result[key.name] = value
            else:
                result[key.name] = self.visit(value, _HASH_DEPTH if key.is_hash else hash_depth, key.name)
        if len(result) == 2 and ("value" in result or "Value" in result):
            self._mask_named_value(result)
        return result

    def _add_field(self, result: dict[str, Scrubbed], name: object, value: object, hash_depth: int) -> None:
        """Add a field to `result` with any secrets masked, or drop it if its name denotes a credential."""
        key = _lookup_key(name if isinstance(name, str) else str(self.visit(name, 0)))
        if key.is_dropped and not (key.is_count and isinstance(value, int | float)):
            self.dropped.append(self._path(key.name))
        elif type(value) is str and key.is_secret and key.is_secret(value[:MAX_INSPECTED_LENGTH]):
            self.masked.append(self._path(key.name))
            result[key.name] = MASK
        else:
            if isinstance(name, str) and name != key.name:
                self.masked.append(self._path(key.name))
            result[key.name] = self.visit(value, _HASH_DEPTH if key.is_hash else hash_depth, key.name)

    def _mask_named_value(self, pair: dict[str, Scrubbed]) -> None:
        """Mask the `value` entry of a dict such as `{"name": "DB_PASSWORD", "value": "…"}`, in place."""
        name = next((pair[field] for field in _NAME_FIELDS if field in pair), None)
        for field in _VALUE_FIELDS:
            if isinstance(name, str) and _names_secret(name, pair.get(field)):
                self.masked.append(self._path(field))
                pair[field] = MASK


def _names_secret(name: str, value: Scrubbed) -> bool:
    """Return whether a `(name, value)` pair holds a credential, such as `("password", "hunter2")`.

    Returns False if `value` looks like another field name, because the pair may be just two column names.
    """
    if not isinstance(value, str) or value == MASK or not _PAIR_NAME.fullmatch(name):
        return False
    return _lookup_key(name).is_dropped and not _FIELD_NAME.fullmatch(value)


def _lookup_key(name: str) -> _Key:
    key = _key_cache.get(name)
    if key is None:
        name = str.__str__(name)  # Do not cache a subclass such as an enum, which would enter other results.
        key = _classify_key(name)
        # Long names come from untrusted input and are not worth caching.
        if len(name) <= _MAX_CACHED_NAME_LENGTH:
            if len(_key_cache) >= _KEY_CACHE_SIZE:
                _key_cache.clear()
                _ordinary_keys.clear()
            _key_cache[name] = key
            if key.name == name and not key.is_dropped and key.is_secret is None:
                _ordinary_keys[name] = key
    return key


def _classify_key(name: str) -> _Key:
    redacted = _scrub_string(name, False)
    kind = classify_name(redacted)
    is_dropped = kind.is_credential or (redacted != name and classify_name(name).is_credential)
    if _rule.is_strict:
        is_dropped = is_dropped or has_credential_word(name)
    is_count = kind.kind is NameKind.COUNTABLE and not _rule.is_strict
    return _Key(redacted, is_dropped, kind.is_hash, is_count, ASSIGNED.get(kind.kind))


def _scrub_string(value: str, is_hash: bool) -> str:
    if is_hash and not _rule.is_strict and is_hexadecimal(value):
        return value
    if _is_short_words(value) and not (
        "AKIA" in value or "hook" in value or "/bot" in value or has_name_hint(value)
    ):
        return value
    # Surrounding whitespace must not hide a credential.
    bare = value.lstrip()
    if bare.startswith(CREDENTIAL_PREFIXES) and not is_name_at(bare, 0):
        return MASK
    if _rule.is_strict and is_credential(value):
        return MASK
    size = len(value)
    if size < MIN_SCAN_LENGTH:
        return value
    masked = _mask_value(value if size <= MAX_SCAN_LENGTH else value[:MAX_SCAN_LENGTH])
    if masked != value:
        masked = _repeat_until_stable(_mask_value, masked)
    if size >= TOKEN_LENGTH and _is_token(masked.strip(), is_hash):
        return MASK
    return _truncate(masked) if size > MAX_SCAN_LENGTH or len(masked) > MAX_SCAN_LENGTH else masked


def _is_token(bare: str, is_hash: bool) -> bool:
    return bool(TOKEN.fullmatch(bare)) and not is_runlane_id(bare) and looks_random(bare, is_hash)


def _truncate(text: str) -> str:
    """Shorten an overlong text and append `TRUNCATION_MARKER`."""
    # The cut may split a `***` mask, so trailing asterisks and quotes are removed.
    return text[: MAX_SCAN_LENGTH - len(TRUNCATION_MARKER)].rstrip("*\"'\\") + TRUNCATION_MARKER
