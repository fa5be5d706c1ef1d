"""CLI behavior that needs no server: help, imports, exit codes and profiles."""

import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import pytest
from typer.core import TyperGroup
from typer.main import get_command

from runlane.cli import app
from runlane.cli.aliases import normalize
from runlane.cli.client import (
    _RESOURCES,
    ClientProfile,
    Json,
    get_field,
    load_profile,
    read_profile,
    write_profile,
)
from runlane.cli.commands import inventory
from runlane.cli.errors import CommandError, ExitCode, exit_code_of_status, from_runlane_error
from runlane.cli.help import EXAMPLES, SECTIONS
from runlane.cli.options import parse_options
from runlane.cli.output import Column, print_rows
from runlane.core.errors import Conflict, Defect, Forbidden, Invalid, NotFound, Unauthenticated, Unavailable
from runlane.core.severities import RecordSeverity
from tests.support.cli import run_cli
from tests.support.paths import ROOT

CLI = get_command(app)
HEAVY = (
    "httpx2",
    "asyncpg",
    "temporalio",
    "fastapi",
    "sqlalchemy",
    "pydantic",
    "rich.live",
    "redis",
)


def command_paths(command: object, *path: str) -> Iterator[tuple[str, ...]]:
    yield path
    if isinstance(command, TyperGroup):
        for name, subcommand in command.commands.items():
            yield from command_paths(subcommand, *path, name)


def test_every_command_has_help(tmp_path: Path) -> None:
    for path in command_paths(CLI):
        result = run_cli(*path, "--help", cwd=tmp_path)

        assert result.code == 0, result.err
        assert f"{' '.join(path)} [OPTIONS]" in " ".join(result.out.split())
        assert "<choices" not in result.out


def test_commands_are_few_enough_to_learn() -> None:
    paths = set(command_paths(CLI))

    assert len(paths - {path[:-1] for path in paths}) <= 159, "Leave rare tasks to `runlane api`."


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("exclusion list", "`runlane policy exclusion`"),
        ("login", "`runlane connect` or `runlane sign-in`"),
        ("run lst", "`runlane run list`"),
        ("logs", "`runlane run logs` or `runlane job tail`"),
        ("ports", "`runlane host service`"),
        ("admin api", "`runlane admin serve api`"),
        ("import nmap.xml", "`runlane target import` or `runlane run import`"),
    ],
)
def test_unknown_command_gets_a_suggestion(typed: str, meant: str, tmp_path: Path) -> None:
    result = run_cli(*typed.split(), cwd=tmp_path)

    assert result.code == ExitCode.USAGE
    assert f"Did you mean {meant}?" in result.err


def test_not_found_remedies_are_commands() -> None:
    commands = (command.partition(" --")[0] for _, command in _RESOURCES.values())
    remedies = {tuple(filter(str.islower, command.split())) for command in commands}

    assert remedies <= set(command_paths(CLI))


def test_help_imports_no_heavy_modules(tmp_path: Path) -> None:
    program = "import sys, runlane.cli; print('\\n'.join(sys.modules))"
    result = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        check=True,
        cwd=ROOT,
    )

    assert not set(HEAVY) & set(result.stdout.split())


def test_unknown_command_is_a_usage_error(tmp_path: Path) -> None:
    result = run_cli("rnu", "list", cwd=tmp_path)

    assert result.code == ExitCode.USAGE
    assert "rnu" in result.err


def test_command_without_a_profile_says_how_to_get_one(tmp_path: Path) -> None:
    result = run_cli("run", "list", cwd=tmp_path)

    assert result.code == ExitCode.UNAUTHENTICATED
    assert result.out == ""
    assert "error: No API is configured" in result.err
    assert "try: runlane up" in result.err


def test_unreachable_api_exits_with_6(tmp_path: Path) -> None:
    (tmp_path / ".runlane").mkdir()
    write_profile(tmp_path / ".runlane" / "cli.json", ClientProfile("http://127.0.0.1:1", "rl_x_y"))

    result = run_cli("target", "create", "example.com", cwd=tmp_path)

    assert result.code == ExitCode.UNREACHABLE
    assert "Cannot reach the API at http://127.0.0.1:1" in result.err


def test_workspace_create_requires_a_database(tmp_path: Path) -> None:
    result = run_cli("admin", "workspace", "create", "x", cwd=tmp_path)

    assert result.code == ExitCode.UNREACHABLE
    assert "No database is configured" in result.err


def test_failures_map_to_exit_codes() -> None:
    assert [exit_code_of_status(status) for status in (400, 401, 403, 404, 409, 422, 500, 503)] == [
        5, 4, 5, 3, 5, 5, 6, 6,
    ]  # fmt: skip
    kinds = (Invalid, Forbidden, Conflict, NotFound, Unauthenticated, Unavailable, Defect)
    assert [from_runlane_error(kind("x")).exit_code for kind in kinds] == [5, 5, 5, 3, 4, 6, 1]


def test_profile_is_private_and_round_trips(tmp_path: Path) -> None:
    path = tmp_path / "cli.json"
    profile = ClientProfile("http://127.0.0.1:8300", "rl_x_y", workspace_id="w")

    write_profile(path, profile)
    write_profile(path, profile)

    assert path.stat().st_mode & 0o777 == 0o600
    assert read_profile(path) == profile
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("text", ["", "{", "[]", "null", '{"api_url": "x"}', '{"strange": 1}'])
def test_corrupt_profile_loads_as_none(tmp_path: Path, text: str) -> None:
    path = tmp_path / "cli.json"
    path.write_text(text)

    assert read_profile(path) is None
    assert read_profile(tmp_path / "none.json") is None


def test_environment_overrides_the_profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_profile(tmp_path / "cli.json", ClientProfile("http://file", "k"))
    monkeypatch.setenv("RUNLANE_PROFILE", str(tmp_path / "cli.json"))
    assert load_profile().api_url == "http://file"

    monkeypatch.setenv("RUNLANE_API_URL", "http://environment/")
    monkeypatch.setenv("RUNLANE_API_KEY", "k")
    assert load_profile().api_url == "http://environment"


def test_option_values_are_parsed_as_json_if_valid() -> None:
    assert parse_options(["*.resolver=127.7.0.1:53", "ports.ports=80,443", "a.n=5", 'a.l=["x"]', "a.e="]) == {
        "*": {"resolver": "127.7.0.1:53"},
        "ports": {"ports": "80,443"},
        "a": {"n": 5, "l": ["x"], "e": ""},
    }


@pytest.mark.parametrize("text", ["", "a", "a=b", ".b=c", "a.=c"])
def test_malformed_option_is_a_usage_error(text: str) -> None:
    with pytest.raises(CommandError) as error:
        parse_options([text])

    assert error.value.exit_code is ExitCode.USAGE


def test_generated_documents_are_up_to_date() -> None:
    root = ROOT
    result = subprocess.run(
        [sys.executable, "-m", "runlane.cli", "admin", "docs", "--check"],
        capture_output=True,
        text=True,
        cwd=root,
    )

    assert result.returncode == 0, result.stderr


def test_docs_command_leaves_another_project_alone(tmp_path: Path) -> None:
    (tmp_path / ".env.example").write_text("MINE=1")

    result = run_cli("admin", "docs", cwd=tmp_path)

    assert "is not a checkout of Runlane" in result.err
    assert (tmp_path / ".env.example").read_text() == "MINE=1"


def test_top_level_help_lists_every_command_in_one_section(tmp_path: Path) -> None:
    page = run_cli("--help", cwd=tmp_path).out

    assert isinstance(CLI, TyperGroup)
    assert sorted(name for names in SECTIONS.values() for name in names) == sorted(CLI.commands)
    assert len(CLI.commands) <= 27, "Add the command to an existing group."
    assert all(f"{title}:\n  {names[0]} " in page for title, names in SECTIONS.items())


@pytest.mark.parametrize("name", [name for names in SECTIONS.values() for name in names])
def test_help_shows_examples(name: str, tmp_path: Path) -> None:
    assert f"Examples:\n    runlane {name}" in run_cli(name, "--help", cwd=tmp_path).out


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_parses(example: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("targets.csv").touch()
    command, arguments = CLI, shlex.split(example)
    while isinstance(command, TyperGroup):
        command = command.commands[arguments.pop(0)]

    assert command.make_context(command.name, arguments).args == []


@pytest.mark.parametrize("response", [{}, {"items": "text"}, {"items": [1]}])
def test_malformed_response_names_the_field(response: Json) -> None:
    with pytest.raises(CommandError, match="invalid 'items'"):
        get_field(response, "items", list[Json])


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("target add a.test", "target create a.test"),
        ("targets rm a.test", "target delete a.test"),
        ("hosts --port=80,443", "host list --port 80 --port 443"),
        ("vulns ls --severity high,critical", "finding list --severity high --severity critical"),
        ("run new -t a.test,b.test --set a.ports=1,2", "run start -t a.test -t b.test --set a.ports=1,2"),
        ("assets --host a.test,b.test", "host list --host a.test --host b.test"),
        ("scan --project=shop,blog", "scan --project shop --project blog"),
        ("tasks", "work list"),
        ("run status", "run show"),
        ("job logs", "job tail"),
        ("retest 12345678", "finding retest 12345678"),
        ("help admin users add", "admin member invite --help"),
        *(
            (same, same)
            for same in (
                "admin serve lanes",
                "run list --status",
            )
        ),
    ],
)
def test_obvious_forms_are_accepted(typed: str, meant: str) -> None:
    assert normalize(CLI, typed.split()) == meant.split()


@pytest.mark.parametrize("is_terminal", [True, False])
def test_ids_are_short_only_on_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    full = "01a22b9e-c457-7bd8-b8fa-c14ea718b892"
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)

    print_rows([{"id": full}], [Column("ID", "id")])

    assert capsys.readouterr().out.split()[-1] == ("a718b892" if is_terminal else full)


def test_minimum_severity_offers_every_severity_in_order() -> None:
    assert get_args(inventory.Level) == tuple(RecordSeverity)
