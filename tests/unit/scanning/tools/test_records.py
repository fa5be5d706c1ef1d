"""The record parser of each category."""

from datetime import UTC, datetime
from typing import Any

import pytest

from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import RECORD_PARSERS, Category, MalformedRecord, parse_records, records
from runlane.scanning.tools.records import digest

FINDING: dict[str, Any] = {
    "check": "exposed-git",
    "name": "Exposed .git directory",
    "severity": "high",
    "url": "http://App.lab.test:8080/.git/HEAD",
    "host": "elsewhere.test",
    "port": 1,
    "description": "d",
    "evidence": "e" * 5_000,
    "remediation": None,
    "references": ["https://example.com/"],
    "cwe": ["CWE-527"],
}


def test_every_category_has_a_parser_and_a_tool() -> None:
    assert set(RECORD_PARSERS) == set(Category)
    assert {tool.category for tool in TOOLS.values()} == set(Category)
    assert all(name == tool.name for name, tool in TOOLS.items())


def test_subdomain_record_is_normalized() -> None:
    record = records.parse_subdomain_record(
        {
            "name": "App.Lab.test.",
            "records": {"A": ["127.7.0.3", "127.7.0.2", "127.7.0.3"], "HINFO": ["x"], "MX": []},
        }
    )

    assert record.name == "app.lab.test"
    assert record.records == {"A": ("127.7.0.2", "127.7.0.3")}
    assert record.addresses == ("127.7.0.2", "127.7.0.3")


def test_port_record_is_parsed() -> None:
    raw = {"port": 22, "protocol": "tcp", "address": "::ffff:127.7.0.3", "banner": "SSH-2.0-x", "tls": None}

    assert records.parse_port_record(raw) == records.PortRecord(22, "tcp", "127.7.0.3", "SSH-2.0-x", None)


@pytest.mark.parametrize(
    "change",
    [
        {"port": 0},
        {"port": 65536},
        {"port": True},
        {"port": "22"},
        {"protocol": "icmp"},
        {"address": "a.test"},
        {"tls": 1},
    ],
)
def test_port_record_with_a_wrong_field_is_malformed(change: dict[str, Any]) -> None:
    raw = {"port": 22, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": None}

    with pytest.raises(MalformedRecord, match=next(iter(change))):
        records.parse_port_record(raw | change)


def test_http_record_is_normalized() -> None:
    record = records.parse_http_record(
        {
            "url": "https://App.lab.test:8443",
            "scheme": "http",
            "port": 1,
            "status": 200,
            "title": "T",
            "headers": {"Server": "x"},
            "redirects": [{"url": "https://app.lab.test:8443/", "status": 302}],
            "technologies": [{"name": "nginx", "version": "1.2"}],
            "body_sha256": "ab" * 32,
            "tls": {
                "not_after": "2020-01-01T02:00:00+02:00",
                "not_before": "rubbish",
                "expired": True,
                "san": ["a"],
            },
        }
    )

    assert (record.url, record.scheme, record.port) == ("https://app.lab.test:8443/", "https", 8443)
    assert record.key == digest("https://app.lab.test:8443/")
    assert record.headers == {"server": "x"}
    assert record.body_sha256 == b"\xab" * 32
    assert record.tls is not None
    assert record.tls.not_after == datetime(2020, 1, 1, tzinfo=UTC)
    assert record.tls.not_before is None
    assert record.tls.expired
    assert not record.tls.self_signed


def test_url_key_is_the_hash_of_the_normalized_url() -> None:
    record = records.parse_url_record(
        {"url": "HTTP://a.test:80/x#y", "status": None, "depth": 1, "found_in": "link"}
    )

    assert record.url == "http://a.test/x"
    assert record.key == digest("http://a.test/x")


def test_finding_key_depends_on_port_and_path() -> None:
    first = records.parse_finding_record(FINDING)

    assert (first.host, first.port) == ("app.lab.test", 8080)
    assert first.evidence == "e" * 4_000
    assert first.key == records.parse_finding_record(FINDING | {"evidence": "other", "severity": "low"}).key
    assert (
        first.key != records.parse_finding_record(FINDING | {"url": "http://app.lab.test:8081/.git/HEAD"}).key
    )
    assert (
        first.key
        != records.parse_finding_record(FINDING | {"url": "http://app.lab.test:8080/x/.git/HEAD"}).key
    )


def test_malformed_records_are_quarantined_individually() -> None:
    raws = [FINDING, *[FINDING | {"severity": f"bad{n}"} for n in range(7)], None, FINDING | {"cwe": "x"}]

    parsed = parse_records(Category.VULNERABILITIES, raws)

    assert len(parsed.records) == 1
    assert sum(parsed.reasons.values()) == 9
    assert list(parsed.reasons.values()) == [7, 1, 1]
    assert next(iter(parsed.reasons)).startswith("Field 'severity' must be one of: critical")


def test_bench_has_no_records() -> None:
    assert parse_records(Category.BENCH, []).records == ()
    assert sum(parse_records(Category.BENCH, [{}]).reasons.values()) == 1


def test_rejection_reason_is_truncated_and_sanitized() -> None:
    assert len(MalformedRecord("x" * 1_000).reason) == 200
    assert MalformedRecord("a\x00").reason == "a\ufffd"


@pytest.mark.parametrize(
    "url",
    ["http://a.test/a b", "http://a.test/\r\nX: y", "http://u:p@a.test/", "http://a.test/?" + "<é" * 9_000],
    ids=["space", "line break", "credentials", "overlong"],
)
def test_finding_survives_an_attack_url_and_invalid_metadata(url: str) -> None:
    record = records.parse_finding_record(FINDING | {"url": url, "cwe": ["x", "cwe-79"], "cvss_score": 11})

    assert (record.host, record.port, record.matched_at) == ("a.test", 80, url[:4_096])
    assert (record.cwe, record.cvss_score) == (("CWE-79",), None)


def test_findings_on_a_host_a_service_and_a_url_are_distinct() -> None:
    places: list[dict[str, object]] = [
        {"port": None},
        {},
        {"protocol": "udp"},
        {"url": "http://elsewhere.test:1"},
    ]

    assert len({records.parse_finding_record(FINDING | {"url": None} | place).key for place in places}) == 4
