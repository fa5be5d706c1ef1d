"""Decoding of the text files that users supply."""

import codecs
from contextlib import suppress
from typing import Final, Literal

WINDOWS_WESTERN: Final = "cp1252"
"""The encoding in which Excel saves CSV files in Western Europe and the Americas."""

_SAMPLE_BYTES: Final = 65_536


def decode_text(
    content: bytes, *, legacy: str | None = None, errors: Literal["replace", "strict"] = "replace"
) -> str:
    """Decode UTF-16 that has a byte order mark, or else UTF-8. The mark is dropped.

    Args:
        content: The whole file.
        legacy: The likeliest encoding of a file that is neither. If that fails too, the encoding is guessed.
            The guess comes last because it misreads most short Western European texts. Pass None for a
            format that is always Unicode, so that a damaged byte does not change the rest of the text.
        errors: Whether bytes that remain undecodable become U+FFFD or raise `UnicodeDecodeError`.
    """
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encoding = "utf-16" if is_utf16 else "utf-8-sig"
    if legacy and not is_utf16:
        for candidate in (encoding, legacy):
            with suppress(UnicodeError, LookupError):
                return content.decode(candidate)
        encoding = _guess_encoding(content[:_SAMPLE_BYTES]) or encoding
    return content.decode(encoding, errors)


def _guess_encoding(sample: bytes) -> str | None:
    """Guess the encoding of a file's start. Return None for binary data and for damaged UTF-8."""
    as_utf8 = sample.decode(errors="replace")
    non_ascii = sum(not character.isascii() for character in as_utf8)
    is_mostly_utf8 = 2 * as_utf8.count("\ufffd") <= non_ascii
    if is_mostly_utf8 or b"\0" in sample:
        return None
    from charset_normalizer import from_bytes  # Slow to import, and rarely needed.

    whole_lines = sample.rpartition(b"\n")[0] if len(sample) == _SAMPLE_BYTES else sample
    guess = from_bytes(whole_lines or sample).best()
    return guess.encoding if guess else None
