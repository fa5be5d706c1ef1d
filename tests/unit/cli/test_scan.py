"""Arguments and exit codes of `runlane scan`, and the cells of its CSV reports."""

from io import BytesIO, TextIOWrapper
from pathlib import Path

import pytest

from runlane.cli.client import Json
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.output import Column
from runlane.cli.reports import _describe_location, _group_equal
from runlane.cli.scan import exit_code
from runlane.cli.scan_request import parse_request
from runlane.core.csv_cells import csv_cell
from runlane.reports.baseline import Baseline
from tests.support.cli import run_cli


@pytest.mark.parametrize(
    ("text", "targets", "ports"),
    [
        ("Shop.Example.test.", ["shop.example.test"], "22"),
        ("https://a.test:8443/login?next=a,b#c", ["a.test"], "22,8443"),
        ("https://a.test", ["a.test"], "22,443"),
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

    assert (request.targets, request.config["ports"]) == (targets, {"ports": ports})


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("https://A.test:8443/login?next=a,b#c", "https://a.test:8443/login?next=a,b"),
        ("a.test/robots.txt", "https://a.test/robots.txt"),
        ("localhost:3000/app/", "https://127.0.0.1:3000/app/"),
        ("https://[::1]/app", "https://[::1]/app"),
    ],
)
def test_path_becomes_a_start_url(text: str, url: str) -> None:
    assert parse_request([text]).config["*"] == {"start_urls": [url]}


def test_only_a_written_scheme_names_a_plain_http_site() -> None:
    texts = ["http://a.test", "HTTP://b.test:81/app", "c.test:80", "d.test/app", "https://e.test"]

    assert parse_request(texts).limits["urls"] == ["http://a.test:80/", "http://b.test:81/"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_targets_are_read_from_a_file_and_stdin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin", TextIOWrapper(BytesIO(b"c.test\na.test")))
    Path("hosts").write_text("# Shop\r\na.test, b.test # old\r\n\r\n10.0.0.0/30\r\n", encoding)

    assert parse_request(["hosts", "-"]).targets == ["a.test", "b.test", "10.0.0.0/30", "c.test"]


@pytest.mark.parametrize(("text", "message"), [("a.test\n10.0.0.300", "Line 2 .*300"), ("# x", "no entries")])
def test_invalid_target_file_is_refused(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "hosts").write_text(text)

    with pytest.raises(CommandError, match=message):
        parse_request([str(tmp_path / "hosts")])


def test_large_network_is_split() -> None:
    assert parse_request(["10.1.0.0/16"]).targets == [f"10.1.{n}.0/22" for n in range(0, 256, 4)]


def test_exclusions_are_recognized_by_their_form() -> None:
    request = parse_request(["a.test"], exclude=["B.a.test,*.c.test", "::1", "10.0.0.0/8", ":22", "23"])

    assert request.limits["exclude"] == ["b.a.test", ".c.test", "::1/128", "10.0.0.0/8", ":22", ":23"]


@pytest.mark.parametrize("text", ["10.0.0.1-20", "80-90", "a.test:22", "https://a.test/", "10.0.0.*", ""])
def test_exclusion_that_would_match_nothing_is_refused(text: str) -> None:
    with pytest.raises(CommandError, match="Invalid --exclude"):
        parse_request(["a.test"], exclude=[text])


@pytest.mark.parametrize(
    ("hosts", "count", "addresses", "expected"),
    [
        (["::1"], 1, ["::1"], "here"),
        (["a", "::1"], 2, ["::1"], "here (on ::1)"),
        (["a", "b", "c", "scanned"], 10, ["192.0.2.1"], "here (on 192.0.2.1; also scanned, b +7)"),
    ],
)
def test_location_names_addresses_and_other_hosts(
    hosts: list[str], count: int, addresses: list[str], expected: str
) -> None:
    row: Json = {
        "location": "here",
        "host": hosts[0],
        "hosts": hosts,
        "host_count": count,
        "addresses": addresses,
        "address_count": len(addresses),
    }

    assert _describe_location(row, {"scanned"}) == expected


def test_equal_rows_are_grouped() -> None:
    rows: list[Json] = [{"name": name, "host": f"h{number}"} for number, name in enumerate("abaaaba")]

    assert _group_equal(rows, [Column("NAME", "name"), Column("HOST", "host")], "host") == [
        {"name": "a", "host": "h0, h2, h3 and 2 more"},
        {"name": "b", "host": "h1"},
        {"name": "b", "host": "h5"},
    ]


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
        ("10.0.0.0/8", "more than 65536 addresses"),
        ("targets.txt", "Cannot read targets.txt"),
        ("10.0.0.300", "10.0.0.300"),
        ("10.0.0.1-20", "not supported. Use a CIDR"),
        ("a.test/24", "needs an IP address"),
        ("a.test:99999", "a.test:99999"),
        ("https://admin:hunter2@a.test/", "Remove the user name and password"),
        ("169.254.169.254 --allow 169.254.0.0/16", "can never be scanned"),
        ("a.test --ports 80,http", "'http' is not a port"),
        ("a.test --allow 10.0.0.5/8", "such as 10.0.0.0/8"),
        ("a.test --resolver ns.test", "Use an IP address"),
        ("a.test --fail-on-new missing.json", "Cannot read the baseline"),
        ("a.test --fail-on-new /dev/null", "not a JSON report"),
        ("a.test --fail-on-new b.json --report b.json", "would replace the baseline"),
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


def scan_report(*gaps: tuple[str, str], warning: str | None = None, **fields: object) -> Json:
    """Return the fields of both a run and its totals."""
    summary = {"warning": warning, "gaps": [{"status": a, "reason": b, "jobs": 1} for a, b in gaps]}
    return {"status": "completed", "summary": summary, "findings": [], "not_rechecked": {}, **fields}


@pytest.mark.parametrize(
    ("report", "code"),
    [
        (scan_report(("failed", "budget")), 7),
        (scan_report(("failed", "merge")), 7),
        (scan_report(("cancelled", "cancelled")), 7),
        (scan_report(("completed", "partly_failed")), 7),
        (scan_report(("skipped", "rate_unsupported")), 7),
        (scan_report(not_rechecked={"critical": 1}), 7),
        (scan_report(not_rechecked={"low": 1}), 0),
        (scan_report(("completed", "unreachable"), ("skipped", "out_of_scope")), 0),
    ],
)
def test_fail_on_passes_an_incomplete_scan_only_on_request(report: Json, code: int) -> None:
    wanted = ["high", "critical"]

    assert exit_code(report, report, wanted) == code
    assert exit_code(report, report, wanted, allow_incomplete=True) == exit_code(report, report, []) == 0


def test_matching_finding_outranks_a_failed_run() -> None:
    finding = {"severity": "high", "is_possible": False, "is_exploited": False, "count": 1}
    report = scan_report(("failed", "budget"), warning="The run failed.", findings=[finding])

    assert exit_code(report, report, ["high"]) == 10
    assert exit_code(report, report, ["critical"], allow_incomplete=True) == 7


def test_fail_on_counts_a_checks_guess_only_on_request() -> None:
    report = scan_report(
        findings=[{"severity": "low", "is_possible": True, "is_exploited": False, "count": 1}]
    )

    assert exit_code(report, report, ["low"]) == 0
    assert exit_code(report, report, ["low", "possible"]) == 10


@pytest.mark.parametrize(
    ("fail_on", "verdict", "code"),
    [
        (None, "affected", 0),
        ("critical", "affected", 0),
        ("HIGH", "possible", 10),
        ("low", "possible", 10),
        ("exploited", "affected", 10),
        ("critical,exploited", "possible", 0),
        ("exploited,possible", "possible", 10),
    ],
)
def test_fail_on_counts_severe_or_exploited_findings(fail_on: str | None, verdict: str, code: int) -> None:
    findings = [
        {"severity": "high", "is_possible": False, "is_exploited": False, "count": 1},
        {"severity": "low", "is_possible": verdict == "possible", "is_exploited": True, "count": 1},
    ]
    report: Json = scan_report(findings=findings)
    wanted = parse_request(["a.test"], fail_on=fail_on).fail_on

    assert exit_code(report, report | {"has_exploitation_data": True}, wanted) == code


@pytest.mark.parametrize(
    ("change", "is_new"),
    [
        ({"id": "2", "url": "https://a.test/x?payload=2", "severity": "low"}, False),
        ({"host": "c.test", "hosts": ["c.test", "b.test"], "url": "https://c.test/x"}, False),
        ({"host": "c.test", "hosts": ["c.test"]}, True),
        ({"check_id": "other"}, True),
        ({"port": 8443}, True),
        ({"url": "https://a.test/y"}, True),
        ({"discriminator": "other"}, True),
        ({"severity": "critical"}, True),
        ({"is_exploited": True}, True),
        ({"verdict": "affected"}, True),
    ],
)
def test_baseline_matches_by_check_place_and_risk(change: Json, is_new: bool) -> None:
    known: Json = {
        "id": "1", "check_id": "c", "host": "a.test", "hosts": ["a.test", "b.test"], "port": 443,
        "protocol": "tcp", "url": "https://a.test/x?payload=1", "discriminator": None, "severity": "high",
        "is_exploited": False, "verdict": "possible", "tags": [],
    }  # fmt: skip

    assert bool(Baseline({"findings": [], "suppressed": [known]}).list_new([known | change])) is is_new


def test_fail_on_exploited_does_not_pass_without_data(capsys: pytest.CaptureFixture[str]) -> None:
    report: Json = scan_report()
    report["has_exploitation_data"] = False

    assert [exit_code(report, report, [each]) for each in ("high", "exploited")] == [0, 7]
    assert "runlane advisory sync" in capsys.readouterr().err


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
