"""Heuristics that distinguish long random tokens from hashes, paths and identifiers.

A hexadecimal secret looks exactly like a hash, so the two are told apart by the surrounding text.

Source: event bridge specification, "Redaction happens at the producer".
"""

import re
from collections.abc import Callable, Iterable
from typing import Final

from runlane.core.redaction.credential_names import classify_name

MASK: Final = "***"

TOKEN_LENGTH: Final = 40
"""Minimum length of a token, chosen to exceed the 36 characters of a UUID."""

CREDENTIAL_PREFIXES: Final = ("sk-", "AKIA", "-----BEGIN")
"""A value with one of these prefixes is a credential regardless of its length, unless it is a name."""

MAX_RANDOM_CHARS: Final = 16
"""Number of characters that an identifier may have in random-looking parts, such as `-7d4b9c6f5-`."""

_MAX_RANDOM_FRACTION: Final = 0.4

TOKEN: Final = re.compile(rf"[A-Za-z0-9+/=_-]{{{TOKEN_LENGTH},}}")
_HAS_TOKEN: Final = re.compile(
    rf"(?>[A-Za-z0-9+/=_-]{{0,{TOKEN_LENGTH - 1}}}+[^A-Za-z0-9+/=_-]++)*+[A-Za-z0-9+/=_-]{{{TOKEN_LENGTH}}}"
)
"""Equivalent to `TOKEN.search`, but faster because it does not backtrack."""

UUID_PATTERN: Final = r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"
"""Written out because a repeated group is slower to match."""

_RUNLANE_ID: Final = re.compile(
    r"(?:(?:asset|job|run|service|step|target|url|vulnerability|worker|workspace)/)?"
    rf"{UUID_PATTERN}(?:/[a-z0-9_-]{{1,32}}){{0,2}}"
)
"""Runlane's ids, workflow ids and event subjects, which can be as long as a token."""

_HEX: Final = re.compile(r"[0-9a-fA-F]+")
_SRI: Final = re.compile(
    r"sha1-(?:[0-9a-f]{40}|[A-Za-z0-9+/]{27}=)|sha256-(?:[0-9a-f]{64}|[A-Za-z0-9+/]{43}=)"
    r"|sha384-(?:[0-9a-f]{96}|[A-Za-z0-9+/]{64})|sha512-(?:[0-9a-f]{128}|[A-Za-z0-9+/]{86}==)"
)
"""A Subresource Integrity hash: an algorithm name and a digest of the matching length."""

_PARTS: Final = re.compile(r"[-_/=.]")
_WORDLIKE: Final = re.compile(
    r"[a-z]{1,19}[0-9]{0,4}|[A-Z]{1,19}[0-9]{0,4}|[0-9]{1,39}"
    r"|(?=.{1,19}\Z)[A-Z]?[a-z]+(?:[A-Z][a-z]+){0,4}[0-9]{0,4}"
)
"""One part of an identifier: a number, or a word or a few camel-case words with an optional number."""

_CAMEL_WORD: Final = re.compile(r"(?:\A[a-z]|[A-Z])[a-z]{1,15}(?![a-z])")
_PRONOUNCEABLE: Final = re.compile(r"[^aeiouy]{0,3}(?>[aeiouy]{1,3}[^aeiouy]{0,4}+)++")
_MIN_VOWEL_FRACTION: Final = 0.28  # English has about 0.38 and random base64 0.16.
_MAX_RARE_FRACTION: Final = 0.13  # Random base64 has 0.28.
_MIN_WORD_LENGTH: Final = 4
_MIN_WORD_FRACTION: Final = 0.6
"""The part of a long class or function name that must consist of pronounceable words."""

_HOST_NAME: Final = re.compile(
    r"[a-z0-9_-]{1,63}+(?:\.[a-z0-9_-]{1,63}+){0,8}\.(?:[a-z][a-z0-9-]{1,23}+(?![A-Za-z_+=])|\*\*\*)"
)
_NAMED_HOST: Final = re.compile(rf"(?:[a-z_]{{1,32}}=)?{_HOST_NAME.pattern}")
_HYPHENATED_NAME: Final = re.compile(
    r"(?!sk-(?:live|test|proj|ant)-)[a-z]++(?>-(?:[a-z]{1,15}+[0-9]{0,5}+|[0-9]{1,3}+)){2,12}+(?![A-Za-z0-9_+=-])"
)

_HASH_LABEL: Final = re.compile(
    r"(?:sha-?[0-9]{1,3}|md5|hash|digest|fingerprint|thumbprint|checksum|jarm|commit|serial|etag|favicon)"
    r"[\"']?[ \t]{0,2}[:=]?[ \t]{0,2}[\"']?\Z",
    re.IGNORECASE,
)
_LABEL_LENGTH: Final = 24
_MAX_SHOWN_LENGTH: Final = 12

_WORD: Final = re.compile(
    r"(?P<path>\b[A-Za-z][A-Za-z0-9+.-]{1,15}://[^\s\"'<>]+|(?<![A-Za-z0-9/_-])/[A-Za-z0-9/._-]+(?![A-Za-z0-9/_+=-]))"
    rf"|(?<![A-Za-z0-9_-])(?:sk-|AKIA)[A-Za-z0-9+/=_-]*|{TOKEN.pattern}"
)
_SEGMENT: Final = re.compile(
    rf"(?<![A-Za-z0-9_-])(?:sk-|AKIA)[A-Za-z0-9+=_-]*|[A-Za-z0-9+=_-]{{{TOKEN_LENGTH},}}"
)
"""The equivalent of `_WORD` inside a URL or an absolute path, where `/` separates words."""

TokenPredicate = Callable[[str, bool], bool]
"""Decides whether a long word is a credential. The second argument is True if the context suggests a hash."""


def is_runlane_id(text: str) -> bool:
    return _RUNLANE_ID.fullmatch(text) is not None


def is_hexadecimal(text: str) -> bool:
    return _HEX.fullmatch(text) is not None


def looks_random(word: str, is_hash: bool) -> bool:
    """Return whether a long word looks like a credential rather than a number, hash or readable name.

    A hexadecimal word could be either a hash or a credential. It counts as a credential only if `is_hash` is
    false and the word contains at least one letter.
    """
    if _HEX.fullmatch(word):
        return not (is_hash or word.isdecimal())
    if _SRI.fullmatch(word):
        return False
    return _has_random_parts([part for part in _PARTS.split(word) if part])


def count_random_chars(parts: Iterable[str]) -> int:
    """Return the total length of an identifier's random-looking `parts`. Words and numbers do not count."""
    return sum(len(part) for part in parts if not (_WORDLIKE.fullmatch(part) or _is_readable(part)))


def _is_readable(part: str) -> bool:
    """Return whether a string looks like a human-made name rather than a random token.

    It may be camel case with acronyms and digits, or several words written without separators.
    """
    if part.isalpha() and (part.islower() or part.isupper()):
        return len(part) < TOKEN_LENGTH and _PRONOUNCEABLE.fullmatch(part.lower()) is not None
    lowered = part.lower()
    if sum(map(lowered.count, "aeiou")) < len(part) * _MIN_VOWEL_FRACTION:
        return False
    if sum(map(lowered.count, "jqxz0123456789")) > len(part) * _MAX_RARE_FRACTION:
        return False
    words = [word for word in _CAMEL_WORD.findall(part) if len(word) >= _MIN_WORD_LENGTH]
    readable = [word for word in words if _PRONOUNCEABLE.fullmatch(word.lower())]
    return len(readable) > 1 and sum(map(len, readable)) >= len(part) * _MIN_WORD_FRACTION


def _has_random_parts(parts: list[str]) -> bool:
    """Return whether an identifier, split into `parts`, is mostly random or has one long random part."""
    return _is_mostly_random(parts) or any(count_random_chars([part]) > MAX_RANDOM_CHARS for part in parts)


def _is_mostly_random(parts: list[str]) -> bool:
    return count_random_chars(parts) > max(MAX_RANDOM_CHARS, sum(map(len, parts)) * _MAX_RANDOM_FRACTION)


def is_name_at(text: str, start: int) -> bool:
    """Return whether `text` has a readable name at offset `start`, rather than an API key.

    A readable name is a host name or a series of hyphenated words, such as `sk-telecom-gateway`.
    """
    return bool(_HOST_NAME.match(text, start) or _HYPHENATED_NAME.match(text, start))


def mask_words(text: str, is_token: TokenPredicate) -> str:
    """Mask the words in `text` that look like access tokens. Idempotent.

    A long word is masked if `is_token` returns True for it. API keys that start with `sk-` or `AKIA` are
    masked too.
    """
    if "sk-" not in text and "AKIA" not in text and (len(text) < TOKEN_LENGTH or not _HAS_TOKEN.match(text)):
        return text
    return _WORD.sub(lambda match: _mask_word(match, is_token), text)


def _mask_word(match: re.Match[str], is_token: TokenPredicate) -> str:
    path = match["path"]
    if path:
        masked = _SEGMENT.sub(lambda segment: _mask_segment(segment, is_token), path)
        return MASK if masked == path and _is_base64_path(path) else masked
    before = match.string[max(0, match.start() - _LABEL_LENGTH) : match.start()]
    return _mask(match, is_token, is_hash=_HASH_LABEL.search(before) is not None)


def _is_base64_path(path: str) -> bool:
    """Return whether a string that starts with a slash is base64 data rather than a file path.

    It counts as base64 if most of its segments look random. Hexadecimal segments are ignored.
    """
    if len(path) < TOKEN_LENGTH or not path.startswith("/"):
        return False
    return _is_mostly_random([part for part in _PARTS.split(path) if part and not _HEX.fullmatch(part)])


def _mask_segment(match: re.Match[str], is_token: TokenPredicate) -> str:
    # Files are often named after their digest.
    is_name = match.start() > 0 and match.string[match.start() - 1] == "/"
    return _mask(match, is_token, is_hash=is_name)


def _mask(match: re.Match[str], is_token: TokenPredicate, *, is_hash: bool) -> str:
    word, is_precise = match.group(), is_token is looks_random
    is_cut = len(word) <= _MAX_SHOWN_LENGTH and match.string.startswith(MASK, match.end())  # `AKIAQ3EG***`
    if is_precise and (is_cut or _NAMED_HOST.match(match.string, match.start())):
        return word
    if word.startswith(CREDENTIAL_PREFIXES) and not (is_precise and is_name_at(match.string, match.start())):
        return MASK
    # `job_id=<uuid>` reaches the token length only because `=` and `/` are valid token characters.
    if not TOKEN.search(_RUNLANE_ID.sub(" ", word)):
        return word
    name, _, value = word.partition("=")
    if is_hexadecimal(value) and classify_name(name).is_hash:
        return MASK if is_token(value, True) else word
    return MASK if is_token(word, is_hash) else word
