"""Parsing of the output of external programs."""

import base64
import json
import struct
from collections.abc import Sequence
from itertools import cycle
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.scanning.tools import Category, parse_records, records
from runlane.scanning.tools.adapters import chromium, httpx, nuclei, subfinder
from runlane.scanning.tools.adapters.adapter import KeyedRecord, ProcessResult, ToolContext, ToolJob
from runlane.scanning.tools.adapters.options import ToolOptions
from runlane.scanning.tools.adapters.projectdiscovery import read_object
from runlane.scanning.tools.records import MalformedRecord
from tests.support.scanner.program_jobs import APP_JOB, TOOL_CONTEXT, is_readable

PNG = b"\x89PNG\r\n\x1a\n" + struct.pack(">I4sII", 13, b"IHDR", 1280, 800) + b"\x08\x06\x00\x00\x00"


def require(value: KeyedRecord | None) -> KeyedRecord:
    assert value is not None
    return value


def parse_nuclei(line: bytes) -> KeyedRecord | None:
    record = nuclei.read_finding(read_object(line))
    return KeyedRecord("", record) if record else None


def test_httpx_line_is_parsed() -> None:
    line = json.dumps(
        {
            "timestamp": "2026-11-30T10:00:00Z",
            "port": "8443",
            "url": "https://[::1]:8443",
            "input": "https://[::1]:8443",
            "title": "Home",
            "scheme": "https",
            "webserver": "nginx",
            "content_type": "text/html",
            "content_length": 55,
            "status_code": 200,
            "time": "12.5ms",
            "tech": ["nginx:1.24", "React"],
            "header": {"content_type": "text/html", "x_frame_options": ["DENY"]},
            "hash": {"body_sha256": "ab" * 32},
            "tls": {
                "tls_version": "tls13",
                "cipher": "TLS_AES_128_GCM_SHA256",
                "subject_cn": "lab.test",
                "subject_an": ["lab.test"],
                "not_after": "2027-01-01T00:00:00Z",
                "fingerprint_hash": {"sha256": "cd" * 32},
                "self_signed": True,
            },
            "failed": False,
        }
    ).encode()

    read = require(httpx.parse_line(line))

    assert read.key == "https://[::1]:8443"
    assert read.record["response_ms"] == 12
    assert read.record["technologies"] == [
        {"name": "nginx", "version": "1.24"},
        {"name": "React", "version": None},
    ]
    assert read.record["headers"] == {"content-type": "text/html", "x-frame-options": "DENY"}
    parsed = parse_records(Category.HTTP_PROBE, [dict(read.record)])
    assert (sum(parsed.reasons.values()), len(parsed.records)) == (0, 1)
    assert httpx.parse_line(b'{"failed":true,"input":"x"}') is None


@pytest.mark.parametrize(
    ("text", "ms"), [("1.5s", 1500), ("980µs", 1), ("1m2s", 62000), ("", None), ("x", None)]
)
def test_httpx_duration_is_converted_to_milliseconds(text: str, ms: int | None) -> None:
    line = json.dumps({"url": "http://a.test", "status_code": 200, "input": "a", "time": text}).encode()

    assert require(httpx.parse_line(line)).record["response_ms"] == ms


def test_nuclei_line_is_parsed() -> None:
    line = json.dumps(
        {
            "template-id": "Git-Settings",
            "info": {
                "name": "Git configuration",
                "severity": "medium",
                "reference": ["https://example.com/"],
                "classification": {"cwe-id": ["cwe-200", "nonsense"]},
                "remediation": "Remove it.",
            },
            "matcher-name": "core section",
            "type": "http",
            "host": "app.lab.test",
            "url": "http://app.lab.test:18080",
            "matched-at": "http://app.lab.test:18080/.git/config",
            "extracted-results": ["[core]"],
            "matcher-status": True,
        }
    ).encode()

    read = require(parse_nuclei(line))

    finding = records.parse_finding_record(read.record)
    assert finding.url == "http://app.lab.test:18080/.git/config"
    assert (finding.check, finding.discriminator, finding.cwe) == (
        "git-settings",
        "core section",
        ("CWE-200",),
    )
    assert is_readable(Category.VULNERABILITIES, read.record)
    assert parse_nuclei(line.replace(b'"matcher-status": true', b'"matcher-status": false')) is None
    assert parse_nuclei(b'{"duration":"0:00:05","requests":"12"}') is None


def test_nuclei_match_without_a_location_belongs_to_the_scanned_host() -> None:
    reader = nuclei.NucleiReader([APP_JOB], ToolOptions())

    record = require(reader.read(b'{"template-id":"caa","type":"dns","info":{"name":"n"}}')).record

    assert (record["host"], record["port"]) == ("app.lab.test", None)


@pytest.mark.parametrize(("errors", "is_complete"), [(1, True), (30, False)])
def test_nuclei_errors_narrow_the_coverage_until_it_gives_up(errors: int, is_complete: bool) -> None:
    reader = nuclei.NucleiReader([APP_JOB], ToolOptions())
    error = {"template": "/t/CVE-2099-1.yaml", "type": "http", "input": f"{APP_JOB.url}x", "error": "EOF"}
    reader.read(b"Top Status Codes:")
    reader.read(b"  404: 900")

    outcome = reader.conclude(APP_JOB, [], ProcessResult(0, "", f"{json.dumps(error)}\n".encode() * errors))

    assert outcome.complete is is_complete
    if is_complete:
        assert outcome.coverage["inconclusive"] == [error["input"]]
        assert outcome.coverage["inconclusive_checks"] == ["cve-2099-1"]


def resolve(answers: dict[str, dict[str, Any]], wildcard: Sequence[str] = ()) -> dict[object, object]:
    """Answer dnsx's queries for labels under lab.test, and return the reported DNS records by label."""
    found = tuple({"name": f"{label}.lab.test"} for label in answers)
    command, reader = subfinder.resolve_names(
        ToolJob("j", "lab.test"), ToolOptions(), ToolContext("/p", found)
    )
    addresses = cycle(wildcard)
    for name in set(command.stdin.decode().split()) - {"lab.test"}:
        label = name.partition(".")[0]
        answer = answers.get(label) or ({"a": [next(addresses)]} if wildcard and label.isalpha() else {})
        reader.feed(json.dumps({"host": name, "status_code": "NOERROR", **answer}).encode())
    reported = reader.conclude(ProcessResult(0, "")).records
    assert is_readable(Category.SUBDOMAINS, *reported)
    return {str(record["name"]).partition(".")[0]: record["records"] for record in reported}


def test_subfinder_names_outside_the_domain_are_rejected() -> None:
    command, names = subfinder.find_names(ToolJob("j", "lab.test"), ToolOptions(), TOOL_CONTEXT)

    assert command.stdin == b"lab.test\n"
    assert names.feed(b'{"host":"App.lab.test","source":"crtsh"}') == [{"name": "app.lab.test"}]
    with pytest.raises(MalformedRecord):
        names.feed(b'{"host":"app.elsewhere.test"}')


def test_dnsx_records_of_other_owners_are_ignored() -> None:
    extra = ["lab.test.\t60\tIN\tNS\tns.lab.test.", "ns.lab.test.\t60\tIN\tA\t192.0.2.53"]
    answers: dict[str, dict[str, Any]] = {
        "dead": {"status_code": "NXDOMAIN", "soa": [{"ns": "ns.lab.test"}]},
        "empty": {"a": ["192.0.2.53"], "all": extra},
        "broken": {"status_code": "SERVFAIL"},
        "shop": {"status_code": "NXDOMAIN", "all": ["shop.lab.test.\t60\tIN\tCNAME\tgone.test."]},
        "www": {"all": ["www.lab.test.\t60\tIN\tCNAME\tcdn.test.", "cdn.test.\t6\tIN\tA\t192.0.2.7", *extra]},
    }

    assert resolve(answers) == {
        "shop": {"CNAME": ["gone.test."]},
        "www": {"CNAME": ["cdn.test."], "A": ["192.0.2.7"]},
    }


@pytest.mark.parametrize("pool_size", [1, 16])
def test_one_name_represents_a_wildcard(pool_size: int) -> None:
    pool = [f"192.0.2.{number}" for number in range(pool_size)]
    answers = {f"name{number}": {"a": [pool[number % pool_size]]} for number in range(20)}

    assert resolve(answers | {"real": {"a": ["198.51.100.1"]}}, pool).keys() == {"name0", "real"}


HOSTILE = [
    b"",
    b"{",
    b"[]",
    b"null",
    b'"x"',
    b"\xff\xfe",
    b'{"a":' * 3_000,
    b'{"ip":1,"url":{},"host":[],"request":7}',
]


@pytest.mark.parametrize("line", HOSTILE, ids=range(len(HOSTILE)))
def test_hostile_lines_raise_malformed_record(line: bytes) -> None:
    for read in (httpx.parse_line, parse_nuclei):
        with pytest.raises(MalformedRecord):
            read(line)


@given(
    st.dictionaries(
        st.text(max_size=12),
        st.recursive(
            st.none() | st.integers() | st.text(max_size=20),
            lambda c: st.lists(c, max_size=3) | st.dictionaries(st.text(max_size=8), c, max_size=3),
            max_leaves=5,
        ),
        max_size=4,
    )
)
def test_arbitrary_objects_do_not_crash_the_parsers(values: dict[str, Any]) -> None:
    samples: list[dict[str, Any]] = [
        {"url": "http://a.test", "status_code": 200, "input": "a", "tls": {}, "hash": {}},
        {"template-id": "x", "info": {"name": "n"}, "matched-at": "http://a.test/"},
    ]
    for read, sample in zip((httpx.parse_line, parse_nuclei), samples, strict=True):
        for text in (values, sample | values, sample | dict.fromkeys(sample, values)):
            try:
                result = read(json.dumps(text).encode())
            except MalformedRecord:
                continue
            assert result is None or isinstance(result.record, dict)


@pytest.mark.parametrize(
    "png",
    [
        None,
        "",
        "not base64!",
        base64.b64encode(b"GIF89a").decode(),
        base64.b64encode(PNG[:12]).decode(),
        base64.b64encode(PNG.replace(struct.pack(">I", 1280), struct.pack(">I", 2**31))).decode(),
        "A" * (records.MAX_PNG_BYTES * 2),
    ],
)
def test_invalid_png_is_malformed(png: object) -> None:
    with pytest.raises(MalformedRecord, match=r"^Field 'png' "):
        records.parse_screenshot_record({"url": "http://app.lab.test/", "png": png})


def test_large_screenshot_is_not_truncated() -> None:
    png = PNG + b"x" * 300_000

    record = records.parse_screenshot_record(
        {"url": "http://app.lab.test/", "png": base64.b64encode(png).decode()}
    )

    assert (record.png, record.width, record.height) == (png, 1280, 800)


@pytest.mark.parametrize("user_id", [0, 1000])
def test_browser_sandbox_is_disabled_only_for_root(monkeypatch: pytest.MonkeyPatch, user_id: int) -> None:
    monkeypatch.setattr("os.geteuid", lambda: user_id)

    command = chromium.capture_blank_page(TOOL_CONTEXT)

    assert ("--no-sandbox" in command.argv) is (user_id == 0)
