"""Other spellings that the CLI accepts: synonyms of commands, plurals, and comma lists."""

import re
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final

from typer.core import TyperGroup

if TYPE_CHECKING:
    from typer._click import Command

_SYNONYMS: Final = {
    "add new create set save": ("create", "add", "save", "set", "invite", "start"),
    "ls list": ("list", "status"),
    "get view describe info status": ("show",),
    "rm del remove delete": ("delete", "remove", "revoke"),
    "edit": ("update",),
    "stop": ("cancel", "down"),
    "retry": ("rerun",),
    "log": ("logs", "tail"),
    "port": ("service",),
    "asset inventory": ("host",),
    "vuln vulnerability vulnerabilities": ("finding",),
    "alert": ("notification",),
    "webhook": ("integration",),
    "exclude": ("exclusion",),
    "definition": ("workflow",),
    "lane": ("lanes",),
    "task": ("work",),
    "user": ("member",),
    "rescan": ("host rescan",),
    "retest": ("finding retest",),
}
"""Words that are not a command of a group stand for the first of these that is."""

_COMMA_OPTIONS: Final = frozenset(
    {"--allow", "--disallow", "--host", "--permission", "--port", "--project", "--severity", "--status"}
    | {"--tag", "--target", "--type", "--verdict"}
)
"""Repeatable options that accept a comma list. A project with a comma in its name goes by its ID."""

_MAX_SUGGESTIONS: Final = 3


def normalize(root: Command, args: list[str]) -> list[str]:
    """Rewrite a command line in its documented form, such as `hosts --port 80,443` to `host list …`."""
    if args[:1] in (["help"], ["version"]):
        args = [*args[1:], f"--{args[0]}"]
    command, path, rest = root, [], list(args)
    while isinstance(command, TyperGroup) and rest and (words := _find(rest[0], command.commands)):
        typed, command = rest[0], command.commands[words[0]]
        path.append(words[0])
        rest[:1] = words[1:]
        has_no_verb = not rest or (rest[0].startswith("-") and rest[0] != "--help")
        if typed.endswith("s") and has_no_verb and "list" in getattr(command, "commands", ()):
            rest.insert(0, "list")
    return [*path, *_split_lists(command, iter(rest))]


def suggest(root: Command, args: list[str]) -> str | None:
    """Return an error message if `args` name an unknown command.

    It suggests deeper commands of that name, or else similar names, or else commands whose help has the word.
    """
    command, path = root, "runlane"
    for word in args:
        if not isinstance(command, TyperGroup) or word.startswith("-"):
            break
        if word not in command.commands:
            tree = sorted(_walk(command, path), key=lambda each: each[0].count(" "))
            groups = [(at, each.commands) for at, each in tree if isinstance(each, TyperGroup)]
            phrase = re.compile(rf"\b{'[ -]?'.join(map(re.escape, word))}\b", re.IGNORECASE)
            matches = (
                [" ".join([at, *words]) for at, names in groups if (words := _find(word, names))]
                or [f"{path} {name}" for name in get_close_matches(word, command.commands)]
                or [at for at, each in tree[1:] if phrase.search(each.help or "")]
            )
            choices = " or ".join(f"`{match}`" for match in matches[:_MAX_SUGGESTIONS])
            remedy = f"Did you mean {choices}?" if matches else "For rare tasks, see `runlane api --help`."
            return f"No such command {word!r}. {remedy}"
        command, path = command.commands[word], f"{path} {word}"
    return None


def _walk(command: Command, path: str) -> Iterator[tuple[str, Command]]:
    yield path, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from _walk(subcommand, f"{path} {name}")


def _find(word: str, commands: Collection[str]) -> list[str]:
    forms = [word, word.removesuffix("s")]
    synonyms = [name for words, names in _SYNONYMS.items() if {*forms} & {*words.split()} for name in names]
    return next((name.split() for name in forms + synonyms if name.partition(" ")[0] in commands), [])


def _split_lists(command: Command, args: Iterator[str]) -> Iterator[str]:
    flags = {flag for p in command.params if p.multiple and _COMMA_OPTIONS & {*p.opts} for flag in p.opts}
    for arg in args:
        flag, equals, inline = arg.partition("=")
        if flag in flags and (values := inline if equals else next(args, None)) is not None:
            for value in values.split(","):
                yield from (flag, value.strip())
        else:
            yield arg
