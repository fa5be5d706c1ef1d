"""Masking of credentials embedded in text, recognized by their format or their context.

The surrounding text stays readable. Every string of every event passes through here, so cheap checks come
first and all patterns run in linear time.

Source: event bridge specification, "Redaction happens at the producer".
"""

import re
from typing import Final

from runlane.core.redaction.command_lines import mask_command_lines
from runlane.core.redaction.named_values import has_name_hint, mask_named_values
from runlane.core.redaction.tokens import MASK, is_name_at
from runlane.core.redaction.values import is_random

MIN_SCAN_LENGTH: Final = 8
"""Shorter strings are checked only for a credential prefix."""

_MIN_KEY_LENGTH: Final = 20

_PEM_HEADER: Final = "-----BEGIN"
_PEM_BLOCK: Final = re.compile(r"-----BEGIN.*?(?:-----END[^\n-]*-----|\Z)", re.DOTALL)

_TOKEN_RUN: Final = re.compile(r"(?>[A-Za-z0-9+/_-]{0,15}+[^A-Za-z0-9+/_-]++)*+[A-Za-z0-9+/_-]{16}")
"""A prefilter without backtracking: every known format has 16 consecutive token characters."""

_START: Final = r"(?<![A-Za-z0-9].)"
_SERVICE: Final = r"[_-](?:live|test|proj|ant|or|svcacct|admin)[A-Za-z0-9_-]{16,}"
_KNOWN_KEYS: Final = re.compile(
    # Each alternative starts with a literal letter, which lets the search skip other positions quickly.
    rf"(?:A{_START}(?:3T[A-Z0-9]|BIA|CCA|GPA|IDA|IPA|KIA|NPA|NVA|ROA|SIA)[A-Z0-9]{{16,}}"
    rf"|A{_START}Iza[A-Za-z0-9_-]{{30,}}|S{_START}G\.[A-Za-z0-9_-]{{16,}}\.[A-Za-z0-9_-]{{16,}}"
    rf"|s{_START}k{_SERVICE}|r{_START}k{_SERVICE}|p{_START}k{_SERVICE}"
    rf"|g{_START}(?:h[pousr]_[A-Za-z0-9]{{20,}}|ithub_pat_[A-Za-z0-9_]{{20,}}|lpat-[A-Za-z0-9_.-]{{16,}})"
    rf"|x{_START}(?:ox[abeoprs]|app)-[A-Za-z0-9-]{{11,}}|y{_START}a29\.[A-Za-z0-9_-]{{16,}}"
    rf"|n{_START}pm_[A-Za-z0-9]{{20,}}|p{_START}ypi-[A-Za-z0-9_-]{{16,}}|h{_START}f_[A-Za-z0-9]{{20,}}"
    rf"|d{_START}op_v1_[a-f0-9]{{32,}}|s{_START}hp(?:at|ca|pa|ss)_[A-Fa-f0-9]{{20,}}"
    rf"|w{_START}hsec_[A-Za-z0-9+/=]{{16,}}"
    rf"|r{_START}l(?:_[a-z0-9]{{4,16}}|w_[0-9a-f]{{32}})_[A-Za-z0-9_-]{{30,}}"
    rf"|e{_START}yJ[A-Za-z0-9_-]{{13,}}(?:\.[A-Za-z0-9_-]+){{1,4}}\.?"
    r")[A-Za-z0-9]*"
)
"""API keys of well-known services and of Runlane, and JSON Web Tokens."""

_NO_SEPARATOR: Final = re.compile(r"(?:[a-z]++://)?[A-Za-z0-9/._-]*+")
"""A word, path or simple URL, which cannot contain both a name and a value."""

_LONG_AFTER_COLON: Final = re.compile(r":[A-Za-z0-9_-]{35}")
_BOT_TOKEN: Final = re.compile(r"(?<![A-Za-z0-9])[0-9]{6,12}:[A-Za-z0-9_-]{35,}")

_URL_PASSWORD: Final = re.compile(
    r"(?<=://)(?P<user>[^\s/:?#\"'<>\[]{0,128}+):"
    # A password may contain unescaped delimiters, unless its start could be a port.
    r"(?:[^\s/?#\"'<>]{1,1024}|(?![0-9]{0,5}[/?#])[^\s@\"'<>]{1,128}+)@"
)
_BARE_USER_INFO: Final = re.compile(
    r":(?<=\w:)(?P<password>[^\s/:@\"'<>]{1,128}+)@(?!sha[0-9])(?=(?P<network>tcp\(|unix\()?\w?)"
)
"""The password in `user:password@host`, or in the Go form `user:password@tcp(host)`."""

_URL_USER: Final = re.compile(r"(?<=://)(?P<user>[A-Za-z0-9_.~%+-]{1,256}+)@")
_ORACLE_PASSWORD: Final = re.compile(
    r"(?P<user>(?:jdbc:oracle:[a-z]{3,4}:|sqlplus )\w{1,128}+/)[^\s@]{1,128}+@"
)
_WEBHOOK_URL: Final = re.compile(
    r"(?P<host>hooks\.slack\.com)/[a-z]{4,16}/[^\s\"'<>]+"
    r"|(?P<chat>discord(?:app)?\.com)/api/(?:v[0-9]{1,3}/)?webhooks/[^\s\"'<>]+"
    r"|(?P<bot>api\.telegram\.org)/(?:file/)?bot[^\s\"'<>]+"
    r"|(?P<office>webhook\.office\.com)/[^\s\"'<>]+"
)
_SCHEME: Final = re.compile(
    r"(?P<scheme>[Bb](?:[Ee][Aa][Rr][Ee][Rr]|[Aa][Ss][Ii][Cc])[ \t]{1,4})(?!realm=)"
    r"(?=[A-Za-z._~+/-]{0,256}(?:[0-9=]|(?<=[a-z])[A-Z]))[A-Za-z0-9._~+/=-]{6,}"
)
"""`Bearer` or `Basic` followed by a token, but not prose such as "basic authentication"."""


def contains_known_key(text: str) -> bool:
    """Return whether the text contains a key in a well-known format."""
    return (
        _TOKEN_RUN.match(text) is not None
        and (_KNOWN_KEYS.search(text) or _BOT_TOKEN.search(text)) is not None
    )


def mask_embedded(text: str) -> str:
    """Mask PEM blocks, known key formats, and credentials in URLs, command lines, headers and fields."""
    if _PEM_HEADER in text:
        text = _PEM_BLOCK.sub(MASK, text)
    if len(text) >= _MIN_KEY_LENGTH and _TOKEN_RUN.match(text):
        text = _KNOWN_KEYS.sub(_mask_key, text)
        if _LONG_AFTER_COLON.search(text):
            text = _BOT_TOKEN.sub(MASK, text)
    if "hook" in text or "/bot" in text:
        text = _WEBHOOK_URL.sub(_mask_webhook, text)
    if "@" in text:
        text = _mask_user_info(text)
    if _NO_SEPARATOR.fullmatch(text):
        return text
    if "-" in text:
        text = mask_command_lines(text)
    return mask_named_values(_SCHEME.sub(rf"\g<scheme>{MASK}", text)) if has_name_hint(text) else text


def _mask_key(match: re.Match[str]) -> str:
    return match.group() if is_name_at(match.string, match.start()) else MASK


def _mask_user_info(text: str) -> str:
    if "://" in text:
        text = _URL_USER.sub(_mask_token_as_user, _URL_PASSWORD.sub(rf"\g<user>:{MASK}@", text))
    return _BARE_USER_INFO.sub(_mask_bare_password, _ORACLE_PASSWORD.sub(rf"\g<user>{MASK}@", text))


def _mask_token_as_user(match: re.Match[str]) -> str:
    return f"{MASK}@" if len(match["user"]) >= _MIN_KEY_LENGTH or is_random(match["user"]) else match.group()


def _mask_bare_password(match: re.Match[str]) -> str:
    # Without a scheme this could also be `mailto:ana@example.com`.
    return f":{MASK}@" if match["network"] is not None or is_random(match["password"]) else match.group()


def _mask_webhook(match: re.Match[str]) -> str:
    host = match["host"] or match["chat"] or match["bot"] or match["office"]
    return f"{host}/{MASK}"
