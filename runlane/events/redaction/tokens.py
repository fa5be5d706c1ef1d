"""Heuristics that distinguish long random tokens from hashes, paths and identifiers.

A hexadecimal secret looks exactly like a hash, so the surrounding text decides.
Source: Event bridge, Redaction happens at the producer.
"""

import re
from collections.abc import Callable
from typing import Final

from runlane.events.redaction.credential_names import classify_name

MASK: Final = "***"

TOKEN_LENGTH: Final = 40
"""Minimum length of a token, chosen to exceed the 36 characters of a UUID."""

CREDENTIAL_PREFIXES: Final = ("sk-", "AKIA", "-----BEGIN")
"""A value with one of these prefixes is a credential regardless of its length."""

MAX_RANDOM_CHARS: Final = 16
"""Number of characters that an identifier may have in random-looking parts, such as `-7d4b9c6f5-`."""

TOKEN: Final = re.compile(rf"[A-Za-z0-9+/=_-]{{{TOKEN_LENGTH},}}")
_UUID: Final = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_RUNLANE_ID: Final = re.compile(
    r"(?:(?:asset|job|run|service|step|target|url|vulnerability|worker|workspace)/)?"
    rf"{_UUID}(?:/[a-z0-9_-]{{1,32}}){{0,2}}"
)
"""Runlane's ids, workflow ids and event subjects, which can be as long as a token."""

_HEX: Final = re.compile(r"[0-9a-fA-F]+")
_SRI: Final = re.compile(
    r"sha1-(?:[0-9a-f]{40}|[A-Za-z0-9+/]{27}=)|sha256-(?:[0-9a-f]{64}|[A-Za-z0-9+/]{43}=)"
    r"|sha384-(?:[0-9a-f]{96}|[A-Za-z0-9+/]{64})|sha512-(?:[0-9a-f]{128}|[A-Za-z0-9+/]{86}==)"
)
"""A Subresource Integrity hash: an algorithm name and a digest of the matching length."""

_PARTS: Final = re.compile(r"[-_/=]")
_WORDLIKE: Final = re.compile(
    r"(?:[a-z]{1,39}|[A-Z]{1,39}|[0-9]{1,39}|(?=.{1,19}\Z)[A-Z]?[a-z]+(?:[A-Z][a-z]+){0,4}[0-9]{0,4})"
)
"""One part of an identifier: letters in a single case, digits, or a few camel-case words."""

_HASH_LABEL: Final = re.compile(
    r"(?:sha-?[0-9]{1,3}|md5|hash|digest|fingerprint|thumbprint|checksum|jarm|commit|serial|etag|favicon)"
    r"[\"']?[ \t]{0,2}[:=]?[ \t]{0,2}[\"']?\Z",
    re.IGNORECASE,
)
_LABEL_LENGTH: Final = 24

_WORD: Final = re.compile(
    r"(?P<path>\b[A-Za-z][A-Za-z0-9+.-]{1,15}://[^\s\"'<>]+|(?<![A-Za-z0-9/_-])/[A-Za-z0-9/_-]+(?![A-Za-z0-9/_+=-]))"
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
    """Return whether a long word is a credential rather than a number, a hash or a readable identifier."""
    if _HEX.fullmatch(word):
        return not (is_hash or word.isdecimal())
    if _SRI.fullmatch(word):
        return False
    return _has_random_parts([part for part in _PARTS.split(word) if part])


def _has_random_parts(parts: list[str]) -> bool:
    return sum(len(part) for part in parts if not _WORDLIKE.fullmatch(part)) > MAX_RANDOM_CHARS


def mask_words(text: str, is_token: TokenPredicate) -> str:
    """Mask each word that is a long token or has a credential prefix. Idempotent."""
    if len(text) < TOKEN_LENGTH and "sk-" not in text and "AKIA" not in text:
        return text
    return _WORD.sub(lambda match: _mask_word(match, is_token), text)


def _mask_word(match: re.Match[str], is_token: TokenPredicate) -> str:
    path = match["path"]
    if path:
        masked = _SEGMENT.sub(lambda segment: _mask_segment(segment, is_token), path)
        return MASK if masked == path and _is_base64_path(path) else masked
    before = match.string[max(0, match.start() - _LABEL_LENGTH) : match.start()]
    return _mask(match.group(), is_token, is_hash=_HASH_LABEL.search(before) is not None)


def _is_base64_path(path: str) -> bool:
    """Detect base64 that starts with a slash: few of its segments are words or digests."""
    if len(path) < TOKEN_LENGTH or not path.startswith("/"):
        return False
    return _has_random_parts([part for part in _PARTS.split(path) if part and not _HEX.fullmatch(part)])


def _mask_segment(match: re.Match[str], is_token: TokenPredicate) -> str:
    # Files are often named after their digest.
    is_name = match.start() > 0 and match.string[match.start() - 1] == "/"
    return _mask(match.group(), is_token, is_hash=is_name)


def _mask(word: str, is_token: TokenPredicate, *, is_hash: bool) -> str:
    if word.startswith(CREDENTIAL_PREFIXES):
        return MASK
    # `job_id=<uuid>` reaches the token length only because `=` and `/` are valid token characters.
    if not TOKEN.search(_RUNLANE_ID.sub(" ", word)):
        return word
    name, _, value = word.partition("=")
    if is_hexadecimal(value) and classify_name(name).is_hash:
        return MASK if is_token(value, True) else word
    return MASK if is_token(word, is_hash) else word
