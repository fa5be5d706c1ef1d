"""Masking of credentials that are hidden by percent-encoding, character references, escapes or base64."""

import base64
import binascii
import html
import re
from collections.abc import Callable
from typing import Final

from runlane.core.redaction.credential_shapes import mask_embedded
from runlane.core.redaction.tokens import MASK

_MAX_LAYERS: Final = 3

_ESCAPE: Final = re.compile(
    r"(?:%|\\{1,4}(?:x|u00))(?P<hex>[0-7][0-9A-Fa-f])|(?P<slash>\\{1,4}/)|&#?[0-9A-Za-z]{2,7};"
)
_FORM_ENCODED_WORD: Final = re.compile(r"(?<!\S)[^\s%]*+%[0-9A-Fa-f]{2}\S*")
_BASE64: Final = re.compile(r"[A-Za-z0-9+/_-]{16,}={0,2}")


def mask_escaped(text: str, mask: Callable[[str], str]) -> str:
    """Apply `mask` to the decoded forms of `text`. Text without a credential stays encoded."""
    if "%" not in text and "\\" not in text and "&" not in text:
        return text
    layer = text
    # One layer at a time, because a password's own delimiters are escaped once more than those around it.
    for _ in range(_MAX_LAYERS):
        spaced = _FORM_ENCODED_WORD.sub(lambda word: word[0].replace("+", " "), layer)
        decoded = _ESCAPE.sub(_unescape, spaced)
        if decoded == layer:
            break
        layer = mask(decoded)
        if layer != decoded:
            text = layer
    return text


def _unescape(match: re.Match[str]) -> str:
    if match["slash"]:
        return "/"
    decoded = chr(int(match["hex"], 16)) if match["hex"] else html.unescape(match[0])
    return decoded if decoded.isprintable() else " "  # Decoding must not let input forge log lines.


def mask_base64(text: str) -> str:
    """Mask the words that are base64 for text with a credential."""
    return _BASE64.sub(_mask_word, text)


def _mask_word(match: re.Match[str]) -> str:
    try:
        decoded = base64.b64decode(match[0].replace("-", "+").replace("_", "/") + "==").decode("ascii")
    except binascii.Error, UnicodeDecodeError:
        return match[0]
    return match[0] if mask_embedded(decoded) == decoded else MASK
