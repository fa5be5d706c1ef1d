"""Reading of findings from CSV files."""

from datetime import UTC, datetime

import pytest

from runlane.core.errors import Invalid
from runlane.core.table_dates import DateOrder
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
        ("A,low,a.test,,surplus", "The row has more cells"),
    ],
)
def test_bad_row_is_rejected_alone(row: str, reason: str) -> None:
    file = read_scan_file(f"{HEADER},Date\n{row}\nB,low,a.test".encode())
    assert (len(file.entries), file.unreadable) == (1, 1)
    assert min(file.rejected).startswith(f"Line 2: {reason}")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("Title,Url\nA,a.test", "columns: Severity"),
        (f'{HEADER}\n"A,low\n\n', "Fix line 2"),
        (f"A,low,a.test\n{HEADER}\nB,low,a.test", "line 1: This finding is above the header"),
        (f"{HEADER},title\nA,low,a.test,B", "Two columns are named 'title'"),
    ],
)
def test_bad_file_is_refused(text: str, problem: str) -> None:
    with pytest.raises(Invalid, match=problem):
        read_scan_file(text.encode())


CLEAN = f"{HEADER},CVSS score,Date\nReset,High,a.test,8.1,2026-03-14\nTrace,Low,b.test:80,3.7,2026-03-02\n"


def with_dates(first: str, second: str) -> bytes:
    return CLEAN.replace("2026-03-14", f'"{first}"').replace("2026-03-02", f'"{second}"').encode()


@pytest.mark.parametrize(
    "text",
    [
        *(CLEAN.replace(",", delimiter) for delimiter in (";", "\t", "|", ", ")),
        *(
            f"{title}\n,,,,\n{CLEAN}"
            for title in ("Report,,,,", "[Draft] Findings", "# Report", "Title,Test; 2026")
        ),
        CLEAN.replace("\n", "\r"),
        CLEAN.replace("\n", "\n,,\n\n"),
        CLEAN.replace(HEADER, HEADER.upper()),
        CLEAN.replace("\nTrace", f"\n{CLEAN.splitlines()[0]}\nTrace"),
        "\n".join(",".join(f'"{cell}"' for cell in line.split(",")[::-1]) for line in CLEAN.splitlines()),
    ],
)
def test_other_ways_of_saving_give_the_same_findings(text: str) -> None:
    file = read_scan_file(text.encode())

    assert (file.entries, file.rejected) == (read_scan_file(CLEAN.encode()).entries, {})


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("14/03/2026", "02/03/2026"),
        ("3/14/2026", "3/2/2026"),
        ("3/14/26 12:00 AM", "3/2/26 0:00"),
        ("14-03-2026", "02-03-2026"),
        ("2026-03-14", "02.03.2026"),
        ("2026/03/14", "20260302"),
        ("14-Mar-26", "2 March 2026"),
        ("Saturday, March 14, 2026", "Mar 2nd, 2026"),
        ("2026-03-14 00:00:00 UTC", "2026-03-02T01:00:00+01:00"),
        ("46095", "46083"),
        ("46095,0", "46083.0"),
        ("14.03.2026 00:00 GMT", "02.03.2026 01:00 +01:00"),
        ("Sat 14 Mar 2026 0:00:00", "2 Mar 2026, 12:00:00 AM"),
    ],
)
def test_spellings_of_dates(first: str, second: str) -> None:
    file = read_scan_file(with_dates(first, second))

    assert [each.observed_at for each in file.entries] == [
        datetime(2026, 3, day, tzinfo=UTC) for day in (14, 2)
    ]


@pytest.mark.parametrize("other", ["04/05/2026", "2026-03-14", "03/03/2026"])
def test_date_that_no_row_decides_needs_its_order(other: str) -> None:
    content = with_dates("02/03/2026", other)

    with pytest.raises(Invalid, match=r"column Date, '02/03/2026' on line 2 .* `--date-order day-first`"):
        read_scan_file(content)
    assert [read_scan_file(content, None, order).entries[0].observed_at for order in DateOrder] == [
        datetime(2026, 3, 2, tzinfo=UTC),
        datetime(2026, 2, 3, tzinfo=UTC),
    ]


def test_dates_that_need_no_order_and_a_given_order_that_overrules_the_dots() -> None:
    content = with_dates("03/03/2026", "02.03.2026")

    def list_days(order: DateOrder | None) -> list[str]:
        return [f"{each.observed_at:%d %b}" for each in read_scan_file(content, None, order).entries]

    assert (list_days(None), list_days(DateOrder.MONTH_FIRST)) == (["03 Mar", "02 Mar"], ["03 Mar", "03 Feb"])


def test_rows_that_contradict_each_other_decide_no_date() -> None:
    content = with_dates("14/03/2026", "03/14/2026")

    assert len(read_scan_file(content).entries) == 2
    with pytest.raises(Invalid, match="line 4"):
        read_scan_file(content + b"Third,low,a.test,,02/03/2026")


@pytest.mark.parametrize("column", ["CVSS score", "Date", "Port", "Status", "Active", "Check ID"])
@pytest.mark.parametrize(("value", "warnings"), [("n/a", 0), ("-", 0), ("see below", 1)])
def test_unreadable_optional_cell_keeps_its_finding(column: str, value: str, warnings: int) -> None:
    file = read_scan_file(f"{HEADER},{column}\nA,high,a.test,{value}".encode())

    assert file.entries == read_scan_file(f"{HEADER}\nA,high,a.test".encode()).entries
    assert (file.rejected, len(file.warnings)) == ({}, warnings)


@pytest.mark.parametrize("status", ["Closed", "false_positive", "Risk accepted", "Won't fix"])
def test_closed_row_is_rejected_but_not_unreadable(status: str) -> None:
    file = read_scan_file(f"{HEADER},Status\nA,high,a.test,{status}".encode())

    assert (file.entries, len(file.rejected), file.unreadable) == ([], 1, 0)


def test_other_unicode_spellings_give_the_same_finding() -> None:
    rows = ("Donn\u00e9es,High,a.test,7.5", "Donne\u0301es,High,a.test,\uff17\uff0e\uff15")

    composed, decomposed = (read(f"{HEADER},CVSS score\n{row}".encode()) for row in rows)

    assert decomposed == composed
    assert composed[0].cvss_score == 7.5


@pytest.mark.parametrize(
    ("column", "cell", "field", "expected"),
    [
        ("CVE", "cve\u20112021\u201144228; CVE 2020-1938", "cve", {"CVE-2021-44228", "CVE-2020-1938"}),
        ("CWE", "CWE-79, 80 (OWASP A03:2021)", "cwe", {"CWE-79", "CWE-80"}),
        ("CWE", "CWE-327: Use of 3DES, 64-bit blocks", "cwe", {"CWE-327"}),
        (
            "References",
            "https://a.test/1|https://b.test/ | https://c.test/",
            "references",
            {"https://a.test/1", "https://b.test/", "https://c.test/"},
        ),
        ("CWE", "79 80", "cwe", {"CWE-79", "CWE-80"}),
        ("Tags", "pci; external,eu", "tags", {"pci", "external", "eu"}),
        (
            "References",
            "http://a.test/1,2;https://b.test/",
            "references",
            {"http://a.test/1,2", "https://b.test/"},
        ),
    ],
)
def test_list_in_a_cell(column, cell, field, expected):
    [finding] = read(f'{HEADER},{column}\nA,low,a.test,"{cell}"'.encode())

    assert set(getattr(finding, field)) == expected


@pytest.mark.parametrize(
    ("cell", "hosts"),
    [
        ("https://a.test/in, https://b.test/in", ["a.test", "b.test"]),
        ("https://a.test/?x=1\nhttps://b.test/", ["a.test", "b.test"]),
        ("https://a.test/x\nb.test:22", ["a.test", "b.test"]),
        ("https://a.test/x, b.test:22", ["a.test", "b.test"]),
        ("[2001:db8::1]:443, [2001:db8::2]:443", ["2001:db8::1", "2001:db8::2"]),
        ("https://a.test/x,y.pdf", ["a.test"]),
        ("a.test:22;b.test", ["a.test", "b.test"]),
        ("https://a.test/my file.pdf", ["a.test"]),
        ("https://a.test/go?to=1,https://b.test/", ["a.test"]),
    ],
)
def test_row_gives_a_finding_for_each_of_its_locations(cell, hosts):
    assert [each.host for each in read(f'{HEADER}\nA,low,"{cell}"'.encode())] == hosts


@pytest.mark.parametrize(
    ("content", "warning"),
    [
        (f"{HEADER},CVE\nA,low,a.test,Log4Shell", "The CVE 'Log4Shell' is invalid"),
        (f"{HEADER},CVE\nA,low,a.test,CVE-2021-44228 CVE-21-1", "The CVE 'CVE-21-1' is invalid"),
        (f"{HEADER},CWE\nA,low,a.test,XSS", "The CWE 'XSS' is invalid"),
        (f"{HEADER},Tags\nA,low,a.test,{' '.join(map(str, range(51)))}", "can have 50 tags"),
        (f"{HEADER},Date\nA,low,a.test,26-03-14", "Use YYYY-MM-DD"),
        (f"{HEADER},Date\nA,low,a.test,1970-01-01", "Use YYYY-MM-DD"),
        (f"{HEADER},Date\nA,low,a.test,2962-03-01", "It lies in the future"),
        ('<nmaprun><host timedout="true"/></nmaprun>', "nmap gave up on a host"),
        ('<nmaprun><runstats><finished exit="error" errormsg="No route"/></runstats></nmaprun>', "No route"),
    ],
)
def test_what_is_left_out_is_named(content, warning):
    file = read_scan_file(content.encode())

    assert [warning in each for each in file.warnings] == [True]
    assert not any(each.observed_at for each in file.entries)


@pytest.mark.parametrize(
    ("columns", "cells", "is_imported"),
    [
        ("Active", "No", False),
        ("Active", "1", True),
        ("Duplicate", "yes", False),
        ("IsMitigated", "TRUE", False),
        ("IsMitigated", "0", True),
        ("Status", "Verified", True),
        ("Verdict", "Confirmed", False),
        ("Verdict", "likely", False),
        ("Verdict,Product", "possible,nginx", False),
        ("Verdict", "possible", True),
        ("Product", "nginx", True),
        ("CWE", "0", True),
    ],
)
def test_only_an_open_finding_that_is_no_exposure_is_imported(columns, cells, is_imported):
    file = read_scan_file(f"{HEADER},{columns}\nA,low,a.test,{cells}".encode())

    assert (len(file.entries), len(file.rejected)) == (is_imported, not is_imported)
    assert (file.unreadable, list(file.warnings)) == (0, [])


@pytest.mark.parametrize(
    ("cells", "port", "protocol"),
    [
        ("a.test,53/UDP,", 53, "udp"),
        ("a.test,53,UDP", 53, "udp"),
        ("a.test,443.0,", 443, "tcp"),
        ("a.test,65535 / tcp,", 65_535, "tcp"),
        ("a.test,65536,", None, None),
        ("a.test,0,tcp", None, None),
        ("a.test:22,53/udp,", 22, "tcp"),
    ],
)
def test_port_and_protocol_in_their_own_columns(cells, port, protocol):
    [finding] = read(f"{HEADER},Port,Protocol\nA,low,{cells}".encode())

    assert (finding.port, finding.protocol) == (port, protocol)


def test_other_names_of_severities_and_the_range_of_scores():
    rows = ["A,None,a.test,0", "B,Informational,a.test,-1", "C,Moderate,a.test,10.1", "NA,Critical,a.test,10"]

    findings = read("\n".join([f"{HEADER},CVSS score", *rows]).encode())

    assert [(each.severity, each.cvss_score) for each in findings] == [
        ("info", 0),
        ("info", None),
        ("medium", None),
        ("critical", 10),
    ]
