"""Lists of targets as people save or type them."""

from pathlib import Path

import pytest

from runlane.cli.errors import CommandError
from runlane.cli.scan_request import _parse_exclusion, _parse_lists, _parse_target
from runlane.scanning.tools.targets import FileFormat, read_targets

CLEAN = "value,tags\nshop.example.test,prod eu\n127.40.0.32/28,lab\n"
TABLES = [
    CLEAN,
    *(CLEAN.replace(",", delimiter) for delimiter in (";", "\t", "|", ", ")),
    CLEAN.upper(),
    CLEAN.replace("\n", "\r\n,\r\n"),
    CLEAN.replace("prod eu", '"prod, eu"'),
    f"Our targets,\n\n{CLEAN}",
    f"\ufeffsep=;\n{CLEAN.replace(',', ';')}",
    '"Tags","Owner","Host name"\n"prod eu","Ana","shop.example.test"\n"lab","","127.40.0.32/28"',
    CLEAN.replace("value,tags", "target,environment"),
    "No,Host,Tags\n#1,shop.example.test,prod eu\n#2,127.40.0.32/28,lab\n",
]


def read(text: str) -> dict[str, set[str]]:
    file = read_targets(text, FileFormat.CSV, ["127.0.0.0/8"])
    assert not file.errors
    return {target.value: set(tags) for target, tags in file.targets.items()}


@pytest.mark.parametrize("text", [*TABLES, "shop.example.test;prod eu\n# Lab\n127.40.0.32/28;lab"])
def test_other_ways_of_saving_give_the_same_targets(text: str) -> None:
    assert read(text) == {"shop.example.test": {"prod", "eu"}, "127.40.0.32/28": {"lab"}}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.31.0.15, 127.31.0.16", {"127.31.0.15": set(), "127.31.0.16": set()}),
        ("a.test\nb.test,host", {"a.test": set(), "b.test": {"host"}}),
        ("127.31.0.15, 127.31.1.0/30", {"127.31.0.15": set(), "127.31.1.0/30": set()}),
        ("# Ours,host\na.test,prod", {"a.test": {"prod"}}),
        ("#,Host\n1,a.test\n# Later,b.test", {"a.test": set()}),
        ("host,owner\na.test,ana", {"a.test": set()}),
        ("target,owner,site\na.test,ana,eu", {"a.test": set()}),
        ("domain,ip,labels\na.test,127.31.0.15,eu\n,127.31.0.16", {"a.test": {"eu"}, "127.31.0.16": set()}),
        ("a.test,eu\nA.test,prod", {"a.test": {"eu", "prod"}}),
        ("value,tags\na.test,team.web", {"a.test": {"team.web"}}),
    ],
)
def test_tags_are_told_from_targets_and_headings(text: str, expected: dict[str, set[str]]) -> None:
    assert read(text) == expected


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("a.test, b.test", "'b.test' may be a target or a tag"),
        ("a.test,prod,eu", "The line has 3 columns"),
        ("127.31.0.15,127.31.0.16 prod", "'127.31.0.16' may be a target or a tag"),
        ("a.test,prod\nvalue,tags\nb.test,prod", "above the header"),
        ("host,tags,Host\na.test,prod,b.test", "Two columns are named 'host'"),
    ],
)
def test_ambiguous_list_is_refused_with_its_cause(text: str, problem: str) -> None:
    [error] = read_targets(text, FileFormat.CSV).errors

    assert error.line == 1
    assert problem in error.detail


@pytest.mark.parametrize("text", [*TABLES, '# Hosts\n"shop.example.test"\n127.40.0.32/28;'])
def test_scan_reads_only_the_targets_of_a_table(tmp_path: Path, text: str) -> None:
    (tmp_path / "hosts.csv").write_text(text)

    assert _parse_lists([str(tmp_path / "hosts.csv")], str.lower) == ["shop.example.test", "127.40.0.32/28"]


def test_name_of_both_a_host_and_a_file_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("shop.example.com", "hosts.txt", "targets"):
        (tmp_path / name).write_text("a.test")

    with pytest.raises(CommandError, match=r"Write @shop\.example\.com for the file"):
        _parse_lists(["shop.example.com"], str)
    assert (
        _parse_lists(["@shop.example.com", "./shop.example.com", "hosts.txt", "targets"], str)
        == ["a.test"] * 4
    )


@pytest.mark.parametrize(
    ("name", "parse"),
    [
        ("localhost", _parse_target),
        ("shop.example.com:8443", _parse_target),
        ("shop.example.com/partners", _parse_target),
        ("a.example.com,b.example.com", _parse_target),
        ("*.pay.example.com", _parse_exclusion),
        (":22", _parse_exclusion),
    ],
)
def test_no_form_of_entry_is_replaced_by_a_file(tmp_path, monkeypatch, name, parse):
    monkeypatch.chdir(tmp_path)
    for file in (tmp_path / name, tmp_path / "lists/prod.hosts"):
        file.parent.mkdir(exist_ok=True)
        file.write_text("a.test")

    with pytest.raises(CommandError, match="both a host and a file"):
        _parse_lists([name], parse)
    assert _parse_lists(["lists/prod.hosts"], parse) == [parse("a.test")]


def test_list_in_the_encoding_of_windows_is_read(tmp_path):
    (tmp_path / "hosts.csv").write_bytes("Host;Title\na.test;Schwäche".encode("cp1252"))

    assert _parse_lists([str(tmp_path / "hosts.csv")], str) == ["a.test"]
