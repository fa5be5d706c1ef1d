"""Redaction of command-line arguments."""

import re
from collections.abc import Collection, Sequence
from typing import Final

import orjson

from runlane.core.redaction.command_lines import mask_arguments
from runlane.core.redaction.credential_shapes import contains_known_key
from runlane.core.redaction.named_values import has_name_hint
from runlane.core.redaction.scrub import is_credential_name, scrub, scrub_text
from runlane.core.redaction.tokens import CREDENTIAL_PREFIXES, MASK, TOKEN_LENGTH

_NAME_VALUE: Final = re.compile(
    r"(?P<name>-{0,2}[A-Za-z][A-Za-z0-9_.-]{0,63})(?P<sign>=|:\s?)(?P<value>.*)", re.DOTALL
)
_HOST_PORT: Final = re.compile(r"[a-z0-9-]+(?:\.[a-z0-9-]+)+:[0-9]{1,5}")
_URL_USER_INFO: Final = re.compile(r"(?<=://)[^/@\s]+(?=@)")
_PIECE: Final = re.compile(r"[A-Za-z0-9+/=_-]+")
_HINTS: Final = (*map(str.lower, CREDENTIAL_PREFIXES), "cert", "hook", "/bot", "@", "\\", " ")
"""Substrings besides names that call for a full check. A backslash escape can hide a name in JSON."""


def scrub_argvs(argvs: Collection[Sequence[str]]) -> list[list[str]]:
    """Mask credentials in several command lines, each given as a list of arguments.

    The result is the same as calling `scrub_argv` on each, but this is faster if they have many arguments in
    common.
    """
    arguments = {argument for argv in argvs for argument in argv}
    if not any(argument.startswith("-") for argument in arguments):
        # No sign of a credential includes a quotation mark, so each quoted text needs only one check.
        distinct = set('"'.join(arguments).split('"'))
        if not _is_suspicious('"'.join(distinct)):
            return [list(argv) for argv in argvs]
    return [scrub_argv(argv) for argv in argvs]


def scrub_argv(argv: Sequence[str]) -> list[str]:
    """Return a copy of an argument list with credentials masked. Idempotent.

    This covers credential flags, `name=value` pairs, headers, URL user info, JSON fields and bare tokens.
    """
    scrubbed: list[str] = []
    is_value_of_credential = False
    for argument in mask_arguments(argv):
        is_flag = argument.startswith("-")
        if is_value_of_credential and not is_flag:
            scrubbed.append(MASK)
        else:
            scrubbed.append(_scrub_argument(argument))
        is_value_of_credential = is_flag and "=" not in argument and is_credential_name(argument)
    return scrubbed


def _scrub_argument(argument: str) -> str:
    if not _is_suspicious(argument):
        return argument
    if argument.startswith("{"):
        try:
            return orjson.dumps(scrub(orjson.loads(argument))).decode()
        except orjson.JSONDecodeError:
            pass  # Treat it as plain text.
    named = _NAME_VALUE.fullmatch(argument)
    if named and named["value"] and is_credential_name(named["name"]) and not _HOST_PORT.fullmatch(argument):
        return f"{named['name']}{named['sign']}{MASK}"
    return scrub_text(_URL_USER_INFO.sub(MASK, argument))


def _is_suspicious(argument: str) -> bool:
    """Cheaply check whether a command-line argument could contain a credential and needs a full check."""
    lowered = argument.lower()
    if has_name_hint(lowered) or any(hint in lowered for hint in _HINTS) or contains_known_key(argument):
        return True
    return max(map(len, _PIECE.findall(argument)), default=0) >= TOKEN_LENGTH
