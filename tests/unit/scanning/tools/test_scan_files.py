"""Parsing of scanner output files in the shapes that different versions and wrappers write."""

import json
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from xml.sax.saxutils import quoteattr

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.errors import Invalid, TooLarge
from runlane.scanning.tools import RECORD_PARSERS, Category, scan_files
from runlane.scanning.tools.scan_files import ScanFormat, read_scan_file
from tests.support.scanner.scan_samples import NMAP_XML, json_lines, nuclei_result

PORT = {"ip": "192.0.2.7", "port": 80}
LINE = json_lines(PORT)


def records(content: bytes) -> list[Any]:
    return [RECORD_PARSERS[e.category](e.record) for e in read_scan_file(content).entries if e.record]


@pytest.mark.parametrize(
    "content",
    [
        LINE * 2,
        LINE.replace(b"\n", b"\r\n\r\n") * 2,
        json.dumps([PORT, PORT], indent=2).encode(),
        json.dumps(PORT, indent=2).encode() * 2,
        b"# A comment\n// Another\n" + LINE * 2,
        (LINE * 2).decode().encode("utf-8-sig"),
        (LINE * 2).decode().encode("utf-16"),
        json_lines(PORT | {"port": {"Port": 80, "Protocol": 0}}, {"host": "192.0.2.7", "port": 80}),
    ],
)
def test_json_layouts_are_equivalent(content: bytes) -> None:
    assert [(port.address, port.port) for port in records(content)] == [("192.0.2.7", 80)] * 2


@pytest.mark.parametrize("content", [b"", b"\n", b"[]", b"# Nothing found\n"])
def test_empty_file_is_valid(content: bytes) -> None:
    file = read_scan_file(content)

    assert (file.format, file.entries, file.rejected) == (None, [], {})


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (LINE + LINE[:-2] + b"\n" + LINE, 2),
        (LINE * 2 + b"[INF] Done\n", 3),
        (LINE + b"7\n", 2),
        (b"[\n" + LINE + LINE + b"]", 3),
        (b"[\n" + LINE, 2),
        (b'{\n"ip": "192.0.2.7",\n"port": }', 3),
        (b'{"a":' * 100_000, 1),
        (b"www.lab.test\n", 1),
        (b"\n" + NMAP_XML.replace(b"</hostnames>", b"</host>"), 9),
        (NMAP_XML.removesuffix(b"\n</nmaprun>\n"), 23),
        (b'\n<!DOCTYPE x [<!ENTITY a SYSTEM "file:///etc/passwd">]><nmaprun>&a;</nmaprun>', 2),
        (b"<html></html>", 1),
    ],
    ids=range(12),
)
def test_malformed_file_names_the_line(content: bytes, line: int) -> None:
    with pytest.raises(Invalid, match=f"Fix line {line}: "):
        read_scan_file(content)


def test_format_can_be_specified_when_detection_fails() -> None:
    content = json_lines({"host": "a.lab.test", "note": "x"})

    with pytest.raises(Invalid, match="Specify one of: nmap, nuclei"):
        read_scan_file(content)
    assert [entry.host for entry in read_scan_file(content, ScanFormat.SUBFINDER).entries] == ["a.lab.test"]


def test_unusable_records_are_rejected_with_their_line() -> None:
    results = (nuclei_result("a.test"), nuclei_result(None), PORT, PORT, nuclei_result("/etc/x", type="file"))

    file = read_scan_file(json_lines(*results))

    assert len(file.entries) == 1
    lines = {reason.partition(":")[0]: count for reason, count in file.rejected.items()}
    assert lines == {"Line 2": 1, "First on line 3": 2, "Line 5": 1}


def test_record_count_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan_files, "MAX_RECORDS", 2)

    with pytest.raises(TooLarge, match="more than 2 records"):
        read_scan_file(LINE * 3)


def test_nmap_file_yields_hosts_ports_and_script_findings() -> None:
    file = read_scan_file(NMAP_XML)
    ssh, cve, imap, dns, smb = records(NMAP_XML)

    assert {entry.host for entry in file.entries} == {"app.lab.test", "10.0.0.6"}
    assert {entry.observed_at for entry in file.entries} == {datetime.fromtimestamp(1_700_000_000, UTC)}
    assert (ssh.product, ssh.version, ssh.cpe) == ("OpenSSH", "9.2", ("cpe:/a:openbsd:openssh:9.2",))
    assert (ssh.tls, imap.tls, dns.tls, dns.protocol) == (False, True, None, "udp")
    assert (ssh.service, imap.service) == ("ssh", None)
    assert (cve.cve, cve.cvss_score, cve.severity, cve.port) == (("CVE-2099-1",), 9.8, "critical", 22)
    assert (smb.name, smb.severity, smb.port) == ("Sample flaw", "high", None)
    assert file.rejected == {
        "Line 15: Only open ports are imported, but this port's state is open|filtered.": 1,
        "Line 23: Host address 'redacted' is not an IP address.": 1,
    }


@pytest.mark.parametrize(
    ("result", "location"),
    [
        (nuclei_result("a.test:443", type="ssl"), ("a.test", 443, None)),
        (nuclei_result("https://a.test", type="ssl"), ("a.test", 443, None)),
        (nuclei_result("A.test.", type="dns", port="80"), ("a.test", None, None)),
        (nuclei_result("https://a.test", type="dns"), ("a.test", None, None)),
        (nuclei_result("a.test:22", type="tcp", url="https://a.test", port="443"), ("a.test", 22, None)),
        (nuclei_result("[2001:db8::1]:22", type="tcp"), ("2001:db8::1", 22, None)),
        (nuclei_result("2001:db8::1", type="dns"), ("2001:db8::1", None, None)),
        (nuclei_result("wss://a.test:8443/x", type="websocket"), ("a.test", 8443, None)),
        (nuclei_result("http://a.test:81/a b"), ("a.test", 81, "http://a.test:81/a%20b")),
        (nuclei_result(None, url="/http://web_1/"), ("web_1", 80, "http://web_1/")),
    ],
)
def test_nuclei_finding_is_located(result: dict[str, object], location: tuple[object, ...]) -> None:
    (finding,) = records(json_lines(result))

    assert (finding.host, finding.port, finding.url) == location


def test_nuclei_details_are_kept() -> None:
    url = "http://a.test/static/.%2e/.%2e/etc/hosts"
    scores = {"cve-id": ["cve-2099-1"], "cvss-score": 9.8, "epss-score": 0.5, "cpe": "cpe:2.3:a:x:y"}
    info = {"name": "x", "severity": "unknown", "tags": ["lfi"], "classification": scores}

    (finding,) = records(json_lines(nuclei_result(url, info=info, curl_command="curl x")))

    assert (finding.cve, finding.cvss_score, finding.epss_score) == (("CVE-2099-1",), 9.8, 0.5)
    assert (finding.cpe, finding.tags, finding.severity) == (("cpe:2.3:a:x:y",), ("lfi",), "info")
    assert (finding.matched_at, finding.reproduction) == (url, "curl x")
    assert url in finding.evidence


def test_nuclei_identity_includes_the_extractor_but_not_the_payload() -> None:
    results = [nuclei_result(f"http://a.test/?q={n}", extractor_name=name) for n, name in enumerate("aab")]

    first, same, other = records(json_lines(*results))

    assert first.key == same.key != other.key


def test_older_nuclei_field_names_are_read() -> None:
    info = {
        "name": "x",
        "severity": "low",
        "tags": "a, b",
        "reference": "- http://r.test/1\n- http://r.test/2",
    }
    result = {"templateID": "CVE-2099-2", "info": info, "matched": "a.test:22", "matcher_name": "m"}

    (finding,) = records(json_lines(result | {"extracted_results": ["v1"]}))

    assert (finding.cve, finding.discriminator, finding.evidence) == (("CVE-2099-2",), "m", "v1")
    assert (finding.tags, finding.references) == (("a", "b"), ("http://r.test/1", "http://r.test/2"))


def test_httpx_pages_do_not_replace_the_root_response() -> None:
    content = json_lines(
        {"url": "http://a.test/admin/", "status_code": 403},
        {"url": "http://a.test:80", "status-code": 200, "technologies": ["nginx:1.24"]},
    )

    root, admin = records(content)

    assert [e.category for e in read_scan_file(content).entries] == [
        Category.HTTP_PROBE,
        Category.URL_DISCOVERY,
    ]
    assert (root.status, root.technologies[0].version, admin.url) == (200, "1.24", "http://a.test/admin/")


@given(
    st.sampled_from([NMAP_XML, json_lines(nuclei_result("a.test:1"))]), st.integers(0), st.binary(max_size=4)
)
def test_corrupted_file_raises_only_invalid(content: bytes, offset: int, noise: bytes) -> None:
    offset %= len(content)
    with suppress(Invalid):
        records(content[:offset] + noise + content[offset + 2 :])


def with_script(script: str, output: str, table: str = "") -> bytes:
    element = f'<script id="{script}" output={quoteattr(output)}>{table}</script>'
    on_port, on_host = ("", element) if script.startswith("smb") else (element, "")
    return f"""<nmaprun><host><address addr="10.0.0.5"/><ports><port protocol="tcp" portid="445">
    <state state="open"/>{on_port}</port></ports><hostscript>{on_host}</hostscript>
    </host></nmaprun>""".encode()


@pytest.mark.parametrize(
    ("script", "output", "check", "path"),
    [
        (
            "http-default-accounts",
            "\n  [Apache Tomcat] at /manager/html/\n    tomcat:s3cret",
            "tomcat-default-login",
            "/manager/html",
        ),
        ("http-git", "\n  10.0.0.5:445/a/.git/\n    Git repository found!", "exposed-git", "/a/.git/HEAD"),
        ("mysql-empty-password", "\n  root account has empty password", "mysql-no-auth", None),
        ("ftp-anon", "Anonymous FTP login allowed (FTP code 230)\ns3cret.txt", "ftp-anonymous", None),
        ("smb-security-mode", "\n  message_signing: disabled", "smb-signing-optional", None),
        ("ssh-brute", "\n  Accounts:\n    root:s3cret - Valid credentials", "ssh-brute", None),
        ("smb2-security-mode", "Message signing enabled and required", "nmap:smb2-security-mode", None),
        ("mongodb-databases", "\n  ok = 0.0\n  code = 352", "nmap:mongodb-databases", None),
        ("mysql-dump-hashes", "root:s3cret", "nmap:mysql-dump-hashes", None),
    ],
)
def test_nmap_script_output_stays_on_its_service_without_passwords(
    script: str, output: str, check: str, path: str | None
) -> None:
    _, finding = records(with_script(script, output))

    assert (finding.check, finding.port, finding.url) == (check, 445, path and f"http://10.0.0.5:445{path}")
    assert (finding.severity == "info") is check.startswith("nmap:")
    assert "s3cret" not in finding.evidence


@pytest.mark.parametrize(
    ("script", "state"),
    [("http-slowloris-check", "LIKELY VULNERABLE"), ("http-vuln-cve2011-3192", "VULNERABLE")],
)
def test_unconfirmed_nmap_report_is_low(script: str, state: str) -> None:
    _, finding = records(
        with_script(script, "Risk factor: High", f'<table><elem key="state">{state}</elem></table>')
    )

    assert (finding.name, finding.severity) == (f"Unconfirmed: {script}", "low")


def test_nmap_output_that_is_not_read_is_counted() -> None:
    unread = b'<os><osmatch/></os></host><postscript><script id="clock-skew" output="0s"/></postscript>'

    file = read_scan_file(
        with_script("http-csrf", "ERROR: Script execution failed").replace(b"</host>", unread)
    )

    assert list(file.rejected.values()) == [1, 1, 1]


@pytest.mark.parametrize(
    ("template", "path", "stored"),
    [
        ("laravel-env", "/a/.env", "/a/.env"),
        ("laravel-env", "/.env.bak", "/.env.bak"),
        ("django-debug-detect", "/NONE/", "/runlane-not-found"),
        ("default-sql-dump", "/1.sql", "/1.sql"),
    ],
)
def test_nuclei_finding_moves_to_the_builtin_url_unless_it_is_another_file(
    template: str, path: str, stored: str
) -> None:
    (finding,) = records(json_lines(nuclei_result(f"http://a.test{path}", template_id=template)))

    assert finding.check != template
    assert (finding.url, finding.matched_at) == (f"http://a.test{stored}", f"http://a.test{path}")


def test_secret_that_nuclei_extracts_is_not_kept() -> None:
    result = nuclei_result(
        "http://a.test/", info={"tags": ["exposure", "token"]}, extracted_results=["s3cret"]
    )

    assert "s3cret" not in records(json_lines(result))[0].evidence


def test_vulners_gives_one_possible_finding_for_each_cve() -> None:
    others = "".join(
        f'<table><elem key="id">{name}</elem><elem key="type">kit</elem><elem key="cvss">9.8</elem></table>'
        for name in ("KIT:CVE-2099-1/", "EDB-ID:7")
    )
    content = NMAP_XML.replace(
        b"</table></table></script></port>", f"</table>{others}</table></script></port>".encode()
    )

    [finding] = [
        e.record for e in read_scan_file(content).entries if e.record and e.record.get("check") == "vulners"
    ]

    assert (finding["cve"], finding["verdict"]) == (["CVE-2099-1"], "possible")
    assert finding["references"] == ["https://vulners.com/kit/KIT:CVE-2099-1/"]
    assert "EDB-ID:7" in str(finding["evidence"])


@pytest.mark.parametrize(
    ("location", "template_type", "ip", "is_open"),
    [
        *(("a.test:8443", each, "192.0.2.7", True) for each in ("http", "network", "ssl", "tcp")),
        ("a.test:53", "dns", "192.0.2.7", False),
        ("a.test", "tcp", "192.0.2.7", False),
        ("a.test:8443", "http", "a.test", False),
        ("192.0.2.7:8443", "http", "192.0.2.7", False),
    ],
)
def test_nuclei_findings_of_a_name_show_its_open_port_once(location, template_type, ip, is_open):
    result = nuclei_result(location, type=template_type, ip=ip)

    entries = read_scan_file(json_lines(result, result | {"template-id": "other"})).entries

    ports = [each.record for each in entries if each.category is Category.PORTS_SCANNER]
    assert ports == [{"port": 8443, "protocol": "tcp", "address": ip}] * is_open
    assert len(entries) == 2 + is_open
