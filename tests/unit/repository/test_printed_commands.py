"""Every command of ours that the product prints or the documentation shows must exist."""

import ast
import json
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_group

from runlane.cli import app, client, help  # noqa: A004

ROOT = Path(__file__).parents[3]
FOLDERS = "activities api benchmarks connectors deploy docs examples lanes runlane sdk workflows"
SUFFIXES = {".py", ".md", ".html", ".js", ".yaml", ".yml", ".sh", ".sql", ".service", ".toml", ".example", ""}
COMMAND = re.compile(
    r"(?:(?<![\w./=-])(?<!from )(?<!!= )(?<!--install )|(?<=bin/)|(?<=deploy/))runlane (?=[a-z]|PLACEHOLDER)"
    r"(?=((?:\\\n|'[^'\n`]*'|\"[^\"\n`]*\"|[^\n`”|;&#)'\"])*))"
)
WORD = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
# "make" is also a verb, so it counts only where a command can begin.
SCRIPT_COMMAND = re.compile(
    r"(?:(?:^ *|[`(]|: |&& |\$ |[Rr]un |sudo )(?=make [a-z])"
    r"|(?=\./dev [a-z]|deploy/[\w-]+\.sh|python3?\"? -m [a-z]))"
    r"((?:\\\n|[^\n`”|;&#)])*)",
    re.MULTILINE,
)
COMMAND_SPAN = re.compile(r"(?<!`)`(?:runlane |make |\./dev |deploy/\w)[^`]+`")
OPTION = re.compile(r"(?<![\w-])--[a-z][\w-]*")
FOREIGN_MODULES = {"http.server", "pip", "pytest", "venv"}
UNKNOWN = "PLACEHOLDER"
COMPUTED = {
    "runlane/cli/client.py": [command for _, command in client._RESOURCES.values()],
    "runlane/cli/help.py": help.EXAMPLES,
    "runlane/cli/scan.py": ["scan"],
    "api/health/checks.py": ["core", "results"],
    "runlane/registry/bulk/job_operations.py": ["run", "target"],
}
"""The values that a file inserts as a command's name. Any other computed name fails the test."""


@cache
def get_root() -> Any:
    return get_group(app)


@cache
def get_routes() -> re.Pattern[str]:
    paths = json.loads((ROOT / "docs/generated/openapi.json").read_text())["paths"]
    routes = (f"{method.upper()} {path.removeprefix('/v1/')}" for path in paths for method in paths[path])
    # An ID must be written as a placeholder, so that a misspelled route cannot pass for one.
    with_ids = (re.sub(r"\{(?!step_)\w+_id}", "([A-Z_]+|@last)", route) for route in routes)
    return re.compile("|".join(re.sub(r"\{\w+}", "[^/]+", route) for route in with_ids))


def find_problem(line: str) -> str | None:
    """Return the first word that is no command, option or route. Arguments may be placeholders or missing."""
    found = re.match(r"api ([A-Z]+) '?([^\s?]+)", line)
    route = f"{found[1]} {found[2]}" if found else ""
    if route not in ("", "METHOD PATH", f"GET {UNKNOWN}") and not get_routes().fullmatch(route):
        return route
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


def find_unknown_option(arguments: str, usage: str) -> str | None:
    known = {"--help", *OPTION.findall(usage)}
    return next((option for option in OPTION.findall(arguments) if option not in known), None)


def find_module_problem(module: str, arguments: str) -> str | None:
    if module in FOREIGN_MODULES:
        return None
    if module == "runlane.cli":
        return find_problem(arguments)
    path = ROOT / module.replace(".", "/")
    for file in (path.with_suffix(".py"), path / "__main__.py"):
        if file.is_file():
            return find_unknown_option(arguments, " ".join(re.findall(r'"--[\w-]+"', file.read_text())))
    return module


def find_dev_problem(command: str, arguments: str) -> str | None:
    """Check a command of `./dev`, and its options against the program that gets them, except pytest."""
    cases = re.findall(r"^([a-z| -]+)\)(.*?);;$", (ROOT / "dev").read_text(), re.DOTALL | re.MULTILINE)
    body = next((body for names, body in cases if command in names.split(" | ")), None)
    if body is None:
        return command
    if '/runlane" "$command"' in body:
        return find_problem(f"{command} {arguments}")
    if module := re.search(r'python" -m (\S+) "\$@"', body):
        return find_module_problem(module[1], arguments)
    return None if re.search("run_tests|pytest", body) else find_unknown_option(arguments, body)


def find_script_problem(line: str) -> str | None:
    """Return the first unknown word in a call of make, `./dev`, `python -m` or a script in `deploy`."""
    unquoted = re.sub(r"ARGS=|[\"'\\]", "", line)
    program, *words = re.split(r"(?<=[a-z])[.,:](?: |$)|(?<=\.sh)[:}]", unquoted)[0].split()
    if program.startswith("deploy/"):
        if not (ROOT / program).is_file():
            return program
        usage = re.split(r"\n(?!#)", (ROOT / program).read_text())[0]
        return find_unknown_option(" ".join(words), usage)
    if program.startswith("python"):
        return find_module_problem(words[1], " ".join(words[2:]))
    targets = " ".join(re.findall(r"^([a-z -]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)).split()
    if program == "make" and words[0] not in targets:
        return str(words[0])
    return find_dev_problem(words[0], " ".join(words[1:]))


def read_texts(path: Path) -> Iterator[str]:
    """Yield a file's text or, for Python, its strings with implicit concatenation applied."""
    text = path.read_text()
    if not any(word in text for word in ("runlane ", "make ", "./dev ", "deploy/", " -m ")):
        return
    if path.suffix != ".py":
        yield COMMAND_SPAN.sub(lambda span: " ".join(span[0].split()), text)
        return
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(e.value) if isinstance(e, ast.Constant) else UNKNOWN for e in node.values)
            for part in node.values:
                if isinstance(part, ast.Constant):
                    part.value = None  # The walk still visits it, but it is only half a command.
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def find_commands(pattern: re.Pattern[str]) -> set[tuple[str, str]]:
    """Return the file and text of each match in the product and its documentation."""
    paths = [*ROOT.iterdir(), *(path for name in FOLDERS.split() for path in (ROOT / name).rglob("*"))]
    return {
        (str(path.relative_to(ROOT)), line)
        for path in paths
        if path.suffix in SUFFIXES and path.is_file() and not path.name.startswith((".", "Dockerfile"))
        for text in read_texts(path)
        for line in pattern.findall(text)
    }


def test_printed_and_documented_scripts_exist() -> None:
    lines = find_commands(SCRIPT_COMMAND)

    problems = [
        f"{name}: {word!r} in {line!r}" for name, line in lines if (word := find_script_problem(line))
    ]
    assert not problems, "\n".join(sorted(problems))
    assert len(lines) > 100


def test_printed_and_documented_commands_exist() -> None:
    lines = find_commands(COMMAND)

    for name, line in [each for each in lines if each[0] in COMPUTED and find_problem(each[1]) == UNKNOWN]:
        lines.remove((name, line))
        lines |= {(name, line.replace(UNKNOWN, value, 1)) for value in COMPUTED[name]}

    problems = [f"{name}: {word!r} in {line!r}" for name, line in lines if (word := find_problem(line))]
    assert not problems, "\n".join(sorted(problems))
    assert len(lines) > 500


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("worker results", "results"),
        ("finding list --severity high --gone", "--gone"),
        ("worker PLACEHOLDER", UNKNOWN),
        ("finding list extra", "extra"),
        ("scan PLACEHOLDER --gone=1", "--gone"),
        ("admin serve results", None),
        ("api POST workers/ID/drain -f reason=x", None),
        ("api GET workers/ID/drain", "GET workers/ID/drain"),
        ("api GET findings/group", "GET findings/group"),
        ("api GET runs --gone", "--gone"),
    ],
)
def test_unknown_commands_and_options_are_noticed(line: str, problem: str | None) -> None:
    assert find_problem(line) == problem


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("Run `make gone`.", "gone"),
        ('make scan TARGET=example.com ARGS="--gone 1"', "--gone"),
        ("make docs ARGS=--gone", "--gone"),
        ("./dev gone", "gone"),
        ("./dev chaos --seed 1 --gone", "--gone"),
        ("deploy/gone.sh", "deploy/gone.sh"),
        ("deploy/restore.sh FOLDER \\\n  --no-backup", "--no-backup"),
        ("python -m runlane.local", "runlane.local"),
        (".venv/bin/python -m runlane.local.lab --gone", "--gone"),
        ("To make sure, run deploy/upgrade.sh --no-backup.", None),
    ],
)
def test_unknown_scripts_and_options_are_noticed(text: str, problem: str | None) -> None:
    assert [find_script_problem(line) for line in SCRIPT_COMMAND.findall(text)] == [problem]


def test_commands_of_the_compose_wrapper_are_checked() -> None:
    assert [find_problem(line) for line in COMMAND.findall("deploy/runlane finding gone")] == ["gone"]
