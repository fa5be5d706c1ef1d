"""Arguments and exit codes of `runlane scan`, and the cells of its CSV reports."""

from pathlib import Path

import pytest

from runlane.cli.client import Json
from runlane.cli.errors import ExitCode
from runlane.cli.scan import exit_code
from runlane.cli.scan_request import parse_request
from runlane.core.csv_cells import csv_cell
from tests.support.cli import run_cli


@pytest.mark.parametrize(
    ("text", "targets", "ports"),
    [
        ("Shop.Example.test.", ["shop.example.test"], "22"),
        ("https://a.test:8443/login?next=a,b#c", ["a.test"], "22,8443"),
        ("a.test/admin", ["a.test"], "22"),
        ("a.test:81,b.test,A.test", ["a.test", "b.test"], "22,81"),
        ("localhost:3000", ["127.0.0.1"], "22,3000"),
        ("10.0.0.1/admin", ["10.0.0.1"], "22"),
        ("10.0.0.0/24", ["10.0.0.0/24"], "22"),
        ("[::1]:8080", ["::1"], "22,8080"),
        ("fd00::80", ["fd00::80"], "22"),
    ],
)
def test_targets_are_normalized(text: str, targets: list[str], ports: str) -> None:
    request = parse_request([text], ports=["22"])

    assert (request.targets, request.config) == (targets, {"ports": {"ports": ports}})


@pytest.mark.parametrize(
    ("text", "resolver"), [("10.0.0.1", "10.0.0.1:53"), ("::1", "[::1]:53"), ("[::1]:54", "[::1]:54")]
)
def test_resolver_port_is_optional(text: str, resolver: str) -> None:
    assert parse_request(["a.test"], resolver=text).config == {"*": {"resolver": resolver}}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("10.0.0.5/24", "Use 10.0.0.0/24"),
        ("10.0.0.0/33", "invalid prefix length"),
        ("10.0.0.0/8", "more than 1024 addresses"),
        ("10.0.0.300", "10.0.0.300"),
        ("10.0.0.1-20", "not supported. Use a CIDR"),
        ("a.test/24", "needs an IP address"),
        ("a.test:99999", "a.test:99999"),
        ("https://admin:hunter2@a.test/", "Remove the user name and password"),
        ("169.254.169.254 --allow 169.254.0.0/16", "can never be scanned"),
        ("a.test --ports 80,http", "'http' is not a port"),
        ("a.test --allow 10.0.0.5/8", "such as 10.0.0.0/8"),
        ("a.test --resolver ns.test", "Use an IP address"),
        ("a.test --fail-on severe", "info, low, medium, high, critical"),
        ("a.test --report out.pdf", ".html, .json, .csv or .sarif"),
        ("a.test --report missing/out.html", "does not exist"),
    ],
)
def test_invalid_arguments_start_nothing(tmp_path: Path, arguments: str, message: str) -> None:
    result = run_cli("scan", "--json", *arguments.split(), cwd=tmp_path)

    assert (result.code, result.out) == (ExitCode.USAGE, "")
    assert message in result.err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("env", "command"),
    [
        ({}, "runlane scan 127.0.0.1 --allow 127.0.0.1/32"),
        (
            {"MAKELEVEL": "1", "TARGET": "127.0.0.1", "ARGS": ""},
            "make scan TARGET=127.0.0.1 ARGS='--allow 127.0.0.1/32'",
        ),
    ],
)
def test_private_address_gets_the_command_that_allows_it(
    tmp_path: Path, env: dict[str, str], command: str
) -> None:
    result = run_cli("scan", "127.0.0.1", cwd=tmp_path, env=env)

    assert result.code == ExitCode.REFUSED
    assert result.err.endswith(f"try: {command}\n")
    assert not list(tmp_path.iterdir())


def test_private_resolver_must_be_allowed(tmp_path: Path) -> None:
    result = run_cli("scan", "a.test", "--resolver", "[::1]:54", cwd=tmp_path)

    assert result.code == ExitCode.REFUSED
    assert result.err.endswith("--allow ::1/128\n")


@pytest.mark.parametrize(("fail_on", "code"), [(None, 0), ("critical", 0), ("HIGH", 10), ("low", 10)])
def test_fail_on_includes_higher_severities(fail_on: str | None, code: int) -> None:
    severities = {"critical": 0, "high": 1, "medium": 0, "low": 0, "info": 0}
    report: Json = {"run": {"status": "completed"}, "summary": {"warning": None}, "severities": severities}

    assert exit_code(report, parse_request(["a.test"], fail_on=fail_on).failing_severities) == code


@pytest.mark.parametrize(
    ("text", "cell"),
    [
        *((text, f"'{text}") for text in ("=A1", "+1", "-1", "@A1", "  =A1", "＝A1", "\tx")),
        ("a;=A1\n@b", "a;'=A1\n'@b"),
        ("a=b-c", "a=b-c"),
    ],
)
def test_csv_cells_are_never_formulas(text: str, cell: str) -> None:
    assert csv_cell(text) == cell
