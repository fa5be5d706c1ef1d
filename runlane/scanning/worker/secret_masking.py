"""Masking of secrets that a scan tool prints in its output, errors or records. Performs no I/O.

Both the plain secret and its JSON, URL and base64 encodings are masked. Error messages and arguments may be
cut off in the middle of a secret, so partial secrets in them are masked too.
"""

import json
from base64 import b64encode
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final
from urllib.parse import quote

import orjson

from runlane.scanning.protocol import AttemptResult
from runlane.scanning.tools.outcomes import sum_rejections
from runlane.scanning.tools.redaction import redact_record, redact_urls, redact_value

MASK: Final = "***"
MIN_FRAGMENT_CHARS: Final = 8

_GO_JSON_ESCAPES: Final = {ord(character): f"\\u{ord(character):04x}" for character in "<>&"}
"""Additional characters that Go's JSON encoder escapes. Most scan tools are written in Go."""


class SecretMasker:
    """Masks the secrets of a job batch, such as API keys, wherever they appear in the scan tool's output."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        values = {
            item
            for secret in secrets
            for item in (secret, *secret.split())
            if len(item) >= MIN_FRAGMENT_CHARS
        }
        encodings = {encoded for value in values for encoded in _encodings(value)}
        # Longest first, so that a secret that contains another is masked completely.
        self._texts = sorted(encodings, key=len, reverse=True)
        self._bytes = [text.encode() for text in self._texts]
        self._fragments = frozenset(
            value[start : start + MIN_FRAGMENT_CHARS]
            for value in values
            for start in range(len(value) - MIN_FRAGMENT_CHARS + 1)
        )

    def mask_line(self, line: bytes) -> bytes:
        for secret in self._bytes:
            line = line.replace(secret, MASK.encode())
        return line

    def mask_text(self, text: str) -> str:
        """Mask the secrets in `text`. This includes partial secrets left by truncating the text."""
        text = self._mask_exact(text)
        return self._mask_fragments(text) if self._fragments else text

    def mask_result(self, result: AttemptResult) -> AttemptResult:
        """Mask the batch's secrets, and then the cookies and tokens of the scanned sites."""
        result = self._mask_secrets(result) if self._texts else result
        return replace(
            result,
            error=result.error and redact_urls(result.error),
            records=tuple(map(redact_record, result.records)),
            coverage={key: redact_value(item, key) for key, item in result.coverage.items()},
        )

    def _mask_secrets(self, result: AttemptResult) -> AttemptResult:
        return replace(
            result,
            error=None if result.error is None else self.mask_text(result.error),
            rejected=sum_rejections(*({self.mask_text(text): n} for text, n in result.rejected.items())),
            argv=tuple(self.mask_text(argument) for argument in result.argv),
            records=tuple(self._mask_record(record) for record in result.records),
            coverage={self._mask_exact(key): self._mask_value(item) for key, item in result.coverage.items()},
        )

    def _mask_record(self, record: bytes) -> bytes:
        """Mask the secrets in a scan record's JSON text, keeping the JSON valid."""
        if self.mask_line(record) == record:
            return record
        return orjson.dumps(self._mask_value(orjson.loads(record)))

    def _mask_value(self, value: object) -> object:
        match value:
            case str():
                return self._mask_exact(value)
            case dict():
                return {self._mask_exact(str(key)): self._mask_value(item) for key, item in value.items()}
            case list():
                return [self._mask_value(item) for item in value]
            case int() | float() if self._mask_exact(json.dumps(value)) != json.dumps(value):
                return MASK
            case _:
                return value

    def _mask_exact(self, text: str) -> str:
        for secret in self._texts:
            text = text.replace(secret, MASK)
        return text

    def _mask_fragments(self, text: str) -> str:
        hidden = bytearray(len(text))
        for start in range(len(text) - MIN_FRAGMENT_CHARS + 1):
            if text[start : start + MIN_FRAGMENT_CHARS] in self._fragments:
                hidden[start : start + MIN_FRAGMENT_CHARS] = b"\1" * MIN_FRAGMENT_CHARS
        return "".join(_collapse_hidden(text, hidden)) if any(hidden) else text


def _collapse_hidden(text: str, hidden: bytearray) -> Iterator[str]:
    is_masked = False
    for character, is_hidden in zip(text, hidden, strict=True):
        if not is_hidden:
            yield character
        elif not is_masked:
            yield MASK
        is_masked = bool(is_hidden)


def _encodings(value: str) -> Iterator[str]:
    yield value
    for is_ascii in (True, False):
        escaped = json.dumps(value, ensure_ascii=is_ascii)[1:-1]
        yield escaped
        yield escaped.translate(_GO_JSON_ESCAPES)
    yield quote(value, safe="")
    yield b64encode(value.encode()).decode()
