"""Every `runlane` command that the product prints or the documentation shows must exist."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_group

from runlane.cli import app, client, help  # noqa: A004
from runlane.cli.errors import Cause
from runlane.local.doctor.processes import WORKER_QUEUES

ROOT = Path(__file__).parents[3]
FOLDERS = "activities api benchmarks connectors deploy docs examples lanes runlane sdk workflows"
SUFFIXES = {".py", ".md", ".html", ".js", ".yaml", ".yml", ".sh", ".sql", ".service", ".toml", ".example", ""}
COMMAND = re.compile(
    r"(?:(?<![\w./=-])(?<!from )(?<!!= )(?<!--install )|(?<=bin/))runlane (?=[a-z]|PLACEHOLDER)"
    r"(?=((?:\\\n|'[^'\n`]*'|\"[^\"\n`]*\"|[^\n`”|;&#)'\"])*))"
)
WORD = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
UNKNOWN = "PLACEHOLDER"
COMPUTED = {
    "runlane/cli/client.py": [command for _, command in client._RESOURCES.values()],
    "runlane/cli/commands/members.py": ["member", "permission-group"],
    "runlane/cli/help.py": help.EXAMPLES,
    "runlane/cli/scan.py": ["scan"],
    "runlane/local/doctor/processes.py": WORKER_QUEUES,
    "runlane/registry/runs/bulk.py": ["run", "target"],
}
"""The values that a file inserts as a command's name. Any other computed name fails the test."""


@cache
def get_root() -> Any:
    return get_group(app)


def find_problem(line: str) -> str | None:
    """Return the first word that is no command or option. Arguments may be placeholders or missing."""
    command = get_root()
    words: Iterator[str] = iter(
        WORD.findall(re.split("</| > | <<|(?<=[a-z])[.,:](?: |$)", line.replace("\\\n", " "))[0])
    )
    for word in (each.strip("[]") for each in words):
        options = {flag: each for each in command.params for flag in (*each.opts, *each.secondary_opts)}
        flag = word.partition("=")[0]
        if word in ("--", "--help"):
            return None
        if re.match("--?[a-zA-Z]", word):
            if flag not in options:
                return None if UNKNOWN in flag else flag
            if not options[flag].is_flag and "=" not in word:
                next(words, None)
        elif hasattr(command, "commands"):
            if not re.match(f"[a-z]|{UNKNOWN}", word):
                return None
            if word not in command.commands:
                return word
            command = command.commands[word]
        elif word.islower() and not any(each.param_type_name == "argument" for each in command.params):
            return word
    return None


def read_texts(path: Path) -> Iterator[str]:
    """Yield a file's text or, for Python, its strings with implicit concatenation applied."""
    text = path.read_text()
    if "runlane " not in text:
        return
    if path.suffix != ".py":
        yield re.sub(r"(?<!`)`runlane [^`]+`", lambda span: " ".join(span[0].split()), text)
        return
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(e.value) if isinstance(e, ast.Constant) else UNKNOWN for e in node.values)
            node.values = []
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def test_printed_and_documented_commands_exist() -> None:
    paths = [*ROOT.iterdir(), *(path for name in FOLDERS.split() for path in (ROOT / name).rglob("*"))]
    lines = {
        (str(path.relative_to(ROOT)), line)
        for path in paths
        if path.suffix in SUFFIXES and path.is_file() and not path.name.startswith((".", "Dockerfile"))
        for text in read_texts(path)
        for line in COMMAND.findall(text)
    }

    for name, line in [each for each in lines if each[0] in COMPUTED and find_problem(each[1]) == UNKNOWN]:
        lines.remove((name, line))
        lines |= {(name, line.replace(UNKNOWN, value, 1)) for value in COMPUTED[name]}

    problems = [f"{name}: {word!r} in {line!r}" for name, line in lines if (word := find_problem(line))]
    assert not problems, "\n".join(sorted(problems))
    assert len(lines) > 500


def test_every_collection_has_a_valid_hint_for_a_missing_id() -> None:
    collections = set(
        re.findall(r'"/v1/[^"]*?([a-z-]+)/\{', (ROOT / "docs/generated/openapi.json").read_text())
    )

    hints = {client._not_found(each, "1", Cause()).hint for each in collections}

    assert [hint for hint in hints if find_problem(hint.removeprefix("runlane "))] == []


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("worker results", "results"),
        ("finding list --severity high --gone", "--gone"),
        ("worker PLACEHOLDER", UNKNOWN),
        ("finding list extra", "extra"),
        ("scan PLACEHOLDER --gone=1", "--gone"),
        ("admin serve results", None),
    ],
)
def test_unknown_commands_and_options_are_noticed(line: str, problem: str | None) -> None:
    assert find_problem(line) == problem
