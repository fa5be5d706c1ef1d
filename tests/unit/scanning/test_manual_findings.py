"""Reading of findings from CSV files."""

from datetime import UTC, datetime

import pytest

from runlane.core.errors import Invalid
from runlane.scanning.tools.records import FindingRecord, parse_finding_record
from runlane.scanning.tools.scan_files import read_scan_file

HEADER = "Title,Severity,Location"


def read(content: bytes) -> list[FindingRecord]:
    file = read_scan_file(content)
    assert not file.rejected
    return [parse_finding_record(entry.record) for entry in file.entries]


@pytest.mark.parametrize(
    ("encoding", "delimiter", "start"),
    [("utf-8", ",", ""), ("utf-8-sig", ";", ""), ("cp1252", ";", "sep=;\r\n"), ("utf-16", "\t", "")],
)
def test_files_that_excel_writes(encoding: str, delimiter: str, start: str) -> None:
    text = (
        f'{start}#|Title|Severity|Host|CVSS score\r\n1|"Zugriff für ""alle"""|HIGH|a.test|"7,5"\r\n||||\r\n'
    )

    [finding] = read(text.replace("|", delimiter).encode(encoding))

    assert (finding.name, finding.severity, finding.cvss_score) == ('Zugriff für "alle"', "high", 7.5)


def test_defectdojo_generic_columns() -> None:
    file = read_scan_file(
        b"Date,Title,CweId,Url,Severity,Description,Mitigation,Impact,References,Active,Verified,FalsePositive\n"
        b'01/30/2018,XSS,79,https://a.test/q,Medium,"One\ntwo",Escape it,Theft,See https://r.test/x.,TRUE,FALSE,\n'
        b"01/30/2018,Old,0,a.test,Low,,,,,TRUE,FALSE,TRUE\n"
    )

    [entry] = file.entries
    finding = parse_finding_record(entry.record)
    assert (finding.description, finding.remediation) == ("One\ntwo\n\nImpact: Theft", "Escape it")
    assert (finding.cwe, finding.references) == (("CWE-79",), ("https://r.test/x",))
    assert entry.observed_at == datetime(2018, 1, 30, tzinfo=UTC)
    assert "Line 4: Only open findings are imported, but FalsePositive is 'TRUE'" in min(file.rejected)


@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("A.test", ("a.test", None, None)),
        ("a.test:22", ("a.test", 22, "tcp")),
        ("udp://a.test:53", ("a.test", 53, "udp")),
        ("2001:db8::1", ("2001:db8::1", None, None)),
        ("[2001:db8::1]:22", ("2001:db8::1", 22, "tcp")),
        ("https://a.test/x", ("a.test", 443, "tcp")),
    ],
)
def test_locations(location: str, expected: tuple[object, ...]) -> None:
    [finding] = read(f"{HEADER}\nA,low,{location}".encode())
    assert (finding.host, finding.port, finding.protocol) == expected


def test_title_and_location_identify_a_finding() -> None:
    rows = "XSS,low,a.test/x\nxss,high,a.test/x\nXSS,low,a.test/y\n注入,low,a.test/x\n泄露,low,a.test/x"
    first, same, *others = (each.key for each in read(f"{HEADER}\n{rows}".encode()))
    assert first == same
    assert len({first, *others}) == 4


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        (",low,a.test", "The title is missing. Use 1 to"),
        ("A,urgent,a.test", "The severity 'urgent' is invalid. Use one of: info, low"),
        ("A,low", "The location is missing. Use a URL"),
        ("A,low,the shop", "The location 'the shop' is invalid. Use a URL"),
        ("A,low,a.test:0", "The port '0' is invalid."),
        ("A,low,a.test,31/12/2020", "The date '31/12/2020' is invalid. Use YYYY-MM-DD."),
        ("A,low,a.test,,surplus", "The row has more cells"),
    ],
)
def test_bad_row_is_rejected_alone(row: str, reason: str) -> None:
    file = read_scan_file(f"{HEADER},Date\n{row}\nB,low,a.test".encode())
    assert len(file.entries) == 1
    assert min(file.rejected).startswith(f"Line 2: {reason}")


@pytest.mark.parametrize(
    ("text", "problem"),
    [("Title,Url\nA,a.test", "columns: Severity"), (f'{HEADER}\n"A,low\n\n', "Fix line 2")],
)
def test_bad_file_is_refused(text: str, problem: str) -> None:
    with pytest.raises(Invalid, match=problem):
        read_scan_file(text.encode())
