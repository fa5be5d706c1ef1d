"""Masking of credentials that follow a command-line flag, as in `--password hunter2`.

This works on argument lists, and on command lines that appear inside other text.
"""

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from runlane.core.redaction.credential_names import NameKind, classify_name
from runlane.core.redaction.tokens import MASK
from runlane.core.redaction.values import QUOTE, Span, find_value, is_random, mask_spans

_FLAG: Final = re.compile(r"-(?<![^\s\"'`\[(]-)-?[A-Za-z][A-Za-z0-9_.-]{0,63}+")
_GAP: Final = re.compile(rf"{QUOTE}?,\s{{0,40}}|{QUOTE}?[ \t]{{1,40}}(?:\\\n\s{{0,40}})?|=|\n")
_ATTACHED_VALUE: Final = re.compile(r"[^\s\"'\\]+")
_CONTEXT_LENGTH: Final = 200
"""How far before a flag to search for the name of its program."""

_OPERATORS: Final = frozenset({";", "|", "||", "&", "&&"})

_NET_SNMP: Final = re.compile(
    r"\bsnmp(?:(?:bulk)?(?:get|walk)|getnext|set|table|trap|inform|delta|df|netstat|ping|ps|status|test|top"
    r"|usm|vacm)(?![\w-])(?!.*(?:\s[|&]{1,2}|;)\s)"
)
"""A Net-SNMP client, unless another command follows it, as in `snmpget … | grep -c x`.

The daemons are excluded because their `-c` names a configuration file.
"""

_PASSWORD_FLAGS: Final = {
    "-p": re.compile(r"\b(?:sshpass|mongo[a-z]{0,7}|(?:docker|podman|az|oc)\W{1,4}login)\b"),
    "-P": re.compile(r"\b(?:sqlcmd|bcp|ipmitool|mosquitto_[ps]ub|(?:un)?zip)\b"),
    "-a": re.compile(r"\b(?:redis|valkey)-cli\b"),
    "-w": re.compile(r"\bldap(?:search|add|modify|delete|whoami)\b"),
    "-b": re.compile(r"\bcurl\b"),  # cookies
    "-k": re.compile(r"\bopenssl\b"),
    "-c": _NET_SNMP,  # community
    "-A": _NET_SNMP,  # authentication passphrase
    "-X": _NET_SNMP,  # privacy passphrase
}
"""Short flags whose next argument is a credential, and the programs for which that is so."""

_ATTACHED_PASSWORD_FLAGS: Final = {
    "-p": re.compile(r"\b(?:mysql[a-z]*|mariadb|sshpass|7z|(?:un)?rar)\b"),
    **dict.fromkeys(("-c", "-A", "-X"), _NET_SNMP),
}
"""Short flags that take a credential without a space, as in `-pVALUE`, and the programs that allow it."""

_CREDENTIAL_FLAG: Final = re.compile(r"(?:secret[-_]?id|password[-_]?hash)\Z", re.IGNORECASE)
"""Flags that take a credential although their last word suggests metadata, as in `--secret-name`."""

_USER_FLAGS: Final = frozenset({"-u", "-U", "-a", "--user", "--proxy-user", "--auth", "-auth", "--creds"})
_USER: Final = re.compile(r"[^\s:%/]{0,128}+[:%](?!//|[0-9]{1,5}(?:/|\Z)|\Z)")
"""The start of `user:password`, but not of a URL, `host:443` or `1000:1000`."""

_PROSE: Final = re.compile(
    r"(?:is|are|was|must|may|can|cannot|needs|requires|and|or|to|for|with|not|if|when|instead"
    r"|flag|option|argument|parameter)[.,]?"
)
"""Words that follow a flag in a sentence such as "--token is required"."""


def mask_command_lines(text: str) -> str:
    """Mask credentials after flags in a shell command or a printed argument list. Runs in linear time."""
    return mask_spans(text, _FLAG, _find_secret)


def mask_arguments(argv: Sequence[str]) -> list[str]:
    """Return a copy of `argv` with the values of flags such as `--password` masked. Idempotent."""
    masked = list(argv)
    command = flag = ""
    for index, argument in enumerate(argv):
        offset = _find_offset(command, flag, argument) if flag else None
        if offset is None and argument.startswith("-"):
            offset = _find_attached_offset(command, argument)
        if offset is not None:
            masked[index] = argument[:offset] + MASK
        flag = argument if _FLAG.fullmatch(argument) else ""
        # Operators inside an argument, or used as a password, do not start another command.
        word = argument[-_CONTEXT_LENGTH:]
        if offset is not None or argument not in _OPERATORS:
            word = word.replace(";", ",").replace("|", ",").replace("&", ",")
        command = f"{command} {word}"[-_CONTEXT_LENGTH:]
    return masked


def _find_secret(match: re.Match[str]) -> Span | None:
    text, (start, end), flag = match.string, match.span(), match.group()
    command = text[max(0, start - _CONTEXT_LENGTH) : start].replace("\\\n", " ").rpartition("\n")[2]
    if (flag.startswith("-u") or flag[:2] in _ATTACHED_PASSWORD_FLAGS) and (
        word := _ATTACHED_VALUE.match(text, start, start + _CONTEXT_LENGTH)
    ):
        offset = _find_attached_offset(command, word.group())
        if offset is not None:
            return start + offset, word.end()
    gap = _GAP.match(text, end)
    if gap is None or not (flag in _USER_FLAGS or flag in _PASSWORD_FLAGS or _classify(flag)):
        return None
    span = find_value(text, gap.end(), lambda value: _find_offset(command, flag, value) is not None)
    if span is None:
        return None
    return span[0] + (_find_offset(command, flag, text[span[0] : span[1]]) or 0), span[1]


@lru_cache(maxsize=1024)
def _classify(flag: str) -> NameKind | None:
    kind = NameKind.CREDENTIAL if _CREDENTIAL_FLAG.search(flag) else classify_name(flag).kind
    is_switch = flag.lstrip("-").startswith(("no-", "ask-"))
    return None if is_switch or kind in (NameKind.OTHER, NameKind.RELATED, NameKind.COUNTABLE) else kind


def _find_offset(command: str, flag: str, value: str) -> int | None:
    """Return the position in a flag's `value` at which a credential starts, or None if it contains none.

    For example, this is 0 for `--password SECRET`, and just after the colon for `-u USER:SECRET`.
    """
    if not value or (value.startswith("-") and not is_random(value)) or _PROSE.fullmatch(value):
        return None
    if flag in _PASSWORD_FLAGS and _PASSWORD_FLAGS[flag].search(command):
        return 0
    if flag in _USER_FLAGS and (user := _USER.match(value)):
        return user.end()
    kind = _classify(flag)
    return None if kind is None or (kind is NameKind.AMBIGUOUS and not is_random(value)) else 0


def _find_attached_offset(command: str, argument: str) -> int | None:
    """Return the offset of the credential in an argument such as `-pVALUE` or `-uUSER:VALUE`, or None."""
    programs = _ATTACHED_PASSWORD_FLAGS.get(argument[:2])
    # In `[tool, -p, VALUE]`, the comma is not the value.
    if programs and argument[2:] not in ("", ",") and programs.search(command):
        return 2
    user = _USER.match(argument, 2) if argument.startswith("-u") and "=" not in argument[:8] else None
    return user.end() if user else None
