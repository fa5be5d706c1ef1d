"""Masking of a scanned site's cookies and tokens in scan results, before they leave the worker or importer.

A mask is the same for every value, so a token that rotates creates no new URL or finding.
"""

import re
from collections.abc import Callable
from typing import Final
from urllib.parse import unquote

import orjson

from runlane.core.redaction.credential_names import NameKind, classify_name
from runlane.core.redaction.credential_shapes import contains_known_key, mask_embedded
from runlane.core.redaction.tokens import UUID_PATTERN, count_random_chars
from runlane.scanning.tools.urls import MASK

_MIN_RANDOM_IN_PARAMETER: Final = 10
_MIN_RANDOM_IN_HEADER: Final = 16
_MIN_RANDOM_IN_PATH: Final = 16
"""Numbers of random characters from which a value is masked whatever its name."""
_MAX_NESTING: Final = 3

_VERBATIM_FIELDS: Final = frozenset({"png", "records", "references", "remediation", "cpe"})
"""An image, public DNS records, and text that comes from a check rather than from the target."""
_QUOTING_FIELDS: Final = frozenset(
    {"url", "final_url", "matched_at", "banner", "title", "evidence", "transcript", "reproduction"}
)
_MAY_HAVE_SECRET: Final = re.compile(rb'[=@]|"(?:headers|%b)"' % "|".join(_QUOTING_FIELDS).encode())

_URL_PARTS: Final = frozenset("/?=")
"""Each of the patterns for URLs needs one of these characters."""
_PARAMETER: Final = re.compile(
    r"""(?:(?<=[?&#])|(?<=;)(?P<in_path>))(?P<name>[^\s?&;#=/"'<>]{1,100}+)="""
    r"""(?P<value>(?(in_path)[^\s?&;#"<>]|[^\s&;#"<>])*[^\s?&;#"'<>,])"""
)
_LEADING_PAIR: Final = re.compile(r"(?m)(?:^|(?<=-d '))[\w.-]{1,100}+=[^\s']++")
"""An extracted cookie, or the first field of a request's body."""
_BARE_QUERY: Final = re.compile(r"(?<=\?)[\w.~-]++(?![=%\[])", re.ASCII)
_USER_INFO: Final = re.compile(r"""(?<=//)[^\s/?#"<>]{1,1024}@""")
_PATH_SESSION: Final = re.compile(r"(?<=/\()(?>[ASF]\([\w-]++\))++(?=\)/)")
"""ASP.NET's session without cookies."""
_PATH: Final = re.compile(r"""((?:https?:)?//[^\s/?#"'<>]*+|(?<![\w/+=.:-]))(/[^\s?#;"'<>]*+)""")
_ASSET: Final = re.compile(r"(?i)\.(?:m?js|css|map|ico|png|jpe?g|gif|svg|webp|avif|woff2?)$")
"""Files that are usually named after their hash."""
_CREDENTIAL_NAME: Final = re.compile(
    r"(?i)(?:^|[^a-z])(?:sig|signature|hmac|sid|code|ticket|nonce|state|csrf|xsrf|saml\w*)$|sess(?:ion)?[_-]?id"
)
"""Names that carry a credential in URLs and headers, although not in other data."""
_TOKEN: Final = re.compile(r"[\w+/=.~:|-]+", re.ASCII)
_UUID: Final = re.compile(UUID_PATTERN, re.IGNORECASE)

_SHELL_WORD: Final = re.compile(r"""(\\.|"(?>[^"\\]|\\.)*+"|(?<!\S)#[^\n]*+)|'[^']*+'""", re.DOTALL)
"""An escape, a double-quoted string or a comment as group 1, or else a single-quoted string."""

_QUOTED_VALUE: Final = re.compile(r'="[^";]*+"')
_COOKIE_START: Final = re.compile(r"(?<!=Mon|=Tue|=Wed|=Thu|=Fri|=Sat|=Sun)(?<!day), |\n")
_COOKIE_FLAG: Final = re.compile(
    r"(?i)secure|httponly|partitioned|(?:samesite|priority|max-age|domain)=[\w.-]*|path=[\w/.~-]*"
    r"|expires=\w+,? [\w -]+ [\d:]+(?: \w+)?"
)


def redact_record(record: bytes) -> bytes:
    """Mask the credentials in the JSON text of a scan record of any category."""
    if not _MAY_HAVE_SECRET.search(record):
        return record
    try:
        original = orjson.loads(record)
        redacted = redact_value(original)
        return record if redacted == original else orjson.dumps(redacted)
    except orjson.JSONDecodeError, orjson.JSONEncodeError, RecursionError:
        return b"{}"  # The merge counts it as malformed.


def redact_value(value: object, field: str = "") -> object:
    """Mask the credentials in a JSON value. `field` is the name of the record's field that holds it."""
    match value:
        case _ if field in _VERBATIM_FIELDS:
            return value
        case str() if field == "reproduction":
            return mask_command(value, lambda text: str(redact_value(text, "evidence")))
        case str() if field in ("evidence", "transcript"):
            pairs = _LEADING_PAIR.sub(lambda pair: redact_urls(f"?{pair[0]}")[1:], redact_urls(value))
            return mask_embedded(pairs)
        case str():
            return mask_embedded(redact_urls(value)) if field in _QUOTING_FIELDS else redact_urls(value)
        case list():
            return [redact_value(item, field) for item in value]
        case dict() if field == "headers":
            return {name: _redact_header(name, text) for name, text in value.items()}
        case dict():
            return {name: redact_value(item, name) for name, item in value.items()}
        case _:
            return value


def mask_command(command: str, mask: Callable[[str], str]) -> str:
    """Apply `mask` to shell text. The result is commented out if anything changed outside single quotes.

    Masking can remove a quote or decode one, after which a scanned site's text would run as a command.
    """
    masked = mask(command)
    if masked == command or _SHELL_WORD.sub(r"''\1", masked) == _SHELL_WORD.sub(r"''\1", command):
        return masked
    lines = ["Masking a secret changed this command. Review it before you run it.", *masked.splitlines()]
    return "\n".join(f"# {line}" for line in lines)


def redact_urls(text: str, depth: int = 0) -> str:
    """Mask the user information and the tokens of all URLs in a text, also relative ones."""

    def mask(parameter: re.Match[str]) -> str:
        name, value = unquote(parameter["name"]), parameter["value"]
        for _ in range(_MAX_NESTING):  # Each redirect in a chain may encode the value again.
            value = unquote(value)
        is_secret = (
            _is_credential(name, value, _MIN_RANDOM_IN_PARAMETER)
            or depth == _MAX_NESTING
            or redact_urls(value, depth + 1) != value  # Such as a URL to return to.
        )
        return f"{parameter['name']}={MASK}" if is_secret else parameter[0]

    def mask_bare(query: re.Match[str]) -> str:
        return MASK if _is_credential("", query[0], _MIN_RANDOM_IN_PARAMETER) else query[0]

    if _URL_PARTS.isdisjoint(text):
        return text
    text = _BARE_QUERY.sub(mask_bare, text)
    text = _PATH.sub(lambda url: url[1] + "/".join(map(_mask_segment, url[2].split("/"))), text)
    return _PARAMETER.sub(mask, _USER_INFO.sub(f"{MASK}@", _PATH_SESSION.sub(MASK, text)))


def _mask_segment(segment: str) -> str:
    is_word = len(segment) < _MIN_RANDOM_IN_PATH or not re.search(r"[0-9]|(?:[A-Z][a-z]?){4}", segment)
    is_token = not (is_word or _ASSET.search(segment)) and _is_credential(
        "", unquote(segment), _MIN_RANDOM_IN_PATH
    )
    return MASK if is_token else segment


def _is_credential(name: str, value: str, min_random_chars: int) -> bool:
    if classify_name(name).kind is not NameKind.OTHER or _CREDENTIAL_NAME.search(name):
        return value not in ("true", "false")
    if not _TOKEN.fullmatch(value):
        return contains_known_key(value)
    return bool(_UUID.search(value)) or count_random_chars(re.findall(r"[^\W_]+", value)) >= min_random_chars


def _redact_header(name: str, value: object) -> object:
    if not isinstance(value, str):
        return MASK
    if name.lower() in ("set-cookie", "set-cookie2"):
        return ", ".join(map(_redact_cookie, _COOKIE_START.split(_QUOTED_VALUE.sub("=", value))))
    is_location = value.startswith(("/", "http://", "https://")) or name.lower() in ("location", "server")
    if not is_location and _is_credential(name, value, _MIN_RANDOM_IN_HEADER):
        return MASK
    return mask_embedded(redact_urls(value))


def _redact_cookie(cookie: str) -> str:
    """Keep only a cookie's name and its well-formed attributes. Source: RFC 6265, section 4.1."""
    pair, *attributes = (part.strip() for part in cookie.split(";"))
    name, has_name, _ = pair.partition("=")
    return "; ".join([f"{name}={MASK}" if has_name else MASK, *filter(_COOKIE_FLAG.fullmatch, attributes)])
