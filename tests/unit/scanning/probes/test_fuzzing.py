"""Mutation fuzzing of every parser of network input.

The seed and the number of inputs are fixed, so a run fails only after a change of the code. To search
further, set FUZZ_SEED or FUZZ_SCALE. `server_replies.json` holds, in base64, what Samba, rsync, OpenLDAP,
OpenSSH, BusyBox, OpenSSL, NSD, memcached, Mosquitto and grpcio answered to the probes.
"""

import asyncio
import base64
import gzip
import json
import os
import random
import socket
import sys
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import brotli
import dns.message
import dns.nameserver
import dns.query
import orjson
import pytest

from runlane.core.errors import Invalid
from runlane.scanning import probes
from runlane.scanning.probes import (
    dns_targets,
    handshakes,
    identification,
    mail_policies,
    mcp_tools,
    openapi,
    proxy,
    web_witness,
    webcrawl,
)
from runlane.scanning.probes.access import judge_access
from runlane.scanning.probes.certificate_checks import check_certificates
from runlane.scanning.probes.exchanges import Channel, TcpService, run_exchanges
from runlane.scanning.probes.http1 import READ_BYTES, ResponseReader
from runlane.scanning.probes.job import Omissions
from runlane.scanning.probes.page_checks import PageChecks
from runlane.scanning.probes.page_secrets import list_candidates
from runlane.scanning.probes.proofs import Endpoint, prove_http
from runlane.scanning.probes.protocol_detectors import DETECTORS
from runlane.scanning.probes.resolver import DnsLookupError, Resolver, transfer_zone
from runlane.scanning.probes.responses import WebRequest, WebResponse
from runlane.scanning.probes.robots import RobotsPolicy, parse_lines, select_rules
from runlane.scanning.probes.script_links import ScriptReader
from runlane.scanning.probes.technologies import recognize
from runlane.scanning.probes.tls import describe_session
from runlane.scanning.probes.web_detectors import find_match
from runlane.scanning.tools import RECORD_PARSERS, Category, adapters
from runlane.scanning.tools.adapters import nmap, subfinder
from runlane.scanning.tools.adapters.options import ToolOptions
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import PATH_DETECTORS
from runlane.scanning.tools.records import MalformedRecord
from runlane.scanning.tools.scan_files import read_scan_file
from runlane.scanning.tools.urls import parse_url
from runlane.scanning.worker.lines import parse_line
from tests.support.scanner.program_jobs import APP_JOB, TOOL_CONTEXT
from tests.support.scanner.scan_samples import NMAP_XML, json_lines, nuclei_result

SEED, SCALE = os.environ.get("FUZZ_SEED", "0"), float(os.environ.get("FUZZ_SCALE", "1"))
NOW = datetime(2030, 1, 1, tzinfo=UTC)
REPLIES = {
    name: [base64.b64decode(text) for text in texts]
    for name, texts in json.loads(Path(__file__).with_name("server_replies.json").read_text()).items()
}
TOKENS = (
    *(
        b"\0",
        b"\xff",
        b"\x7f\xff\xff\xff",
        b"\xc0\x0c",
        b"\r\n",
        b"-1",
        b"9" * 5_000,
        b"1e999",
        b"null",
        b"[]",
    ),
    *(
        b"{}",
        b'"',
        b"\\",
        b"\\ud800",
        b"&#xd800;",
        b"&#",
        b"%",
        b"%00",
        b"[",
        b"//[",
        b"../",
        b":",
        b"@",
        b"<",
    ),
    *(b"xn--", b"\xed\xa0\x80", *(each.encode() for each in "²٣İ℀\u2028")),
)

MODULES = [path for package in (probes, adapters) for path in Path(*package.__path__).glob("*.py")]
NOT_PARSERS = {
    *(
        "__init__",
        "__main__",
        "adapter",
        "chromium",
        "egress",
        "equivalents",
        "job",
        "noop",
        "nuclei_templates",
        "options",
    ),
    *("probe_options", "programs", "stream"),
    # These only pass what they receive to the fuzzed modules, to RE2 or to the browser.
    *("dnsprobe", "netcheck", "nmap_scripts", "port_discovery", "portprobe", "screenshot", "udpcheck", "web"),
    *("dnscheck", "network_checks", "proxy_paths", "redirects", "webcheck", "webprobe", "wildcards"),
    *("api_checks", "login_checks", "web_rechecks", "web_site", "zone_transfers"),
}


def mutate(data: bytes, rng: random.Random) -> bytes:
    for _ in range(rng.choice((1, 1, 2, 4, 8))):
        start = rng.randrange(len(data) + 1)
        end = start + rng.choice((0, 1, 1, 2, 4, 16, 64))
        old = data[start:end]
        changes = (
            rng.randbytes(len(old)),
            bytes((byte + rng.choice((-1, 1))) % 256 for byte in old),
            rng.choice(TOKENS),
            old * rng.choice((0, 2, 100)),
        )
        data = data[:start] + rng.choice(changes) + (data[end:] if rng.random() < 0.98 else b"")
    return data


def assert_storable(category: Category, record: object) -> None:
    RECORD_PARSERS[category](orjson.loads(orjson.dumps(record)))


def assert_storable_port(**fields: object) -> None:
    assert_storable(Category.PORTS_SCANNER, {"port": 1, "protocol": "tcp", "address": "127.0.0.1", **fields})


def open_stream(data: bytes) -> asyncio.StreamReader:
    stream = asyncio.StreamReader()
    stream.feed_data(data)
    stream.feed_eof()
    return stream


class Replay:
    """A service, connection and rate limit in one, which answers each connection and request from a list."""

    address, port, uses_tls = "127.0.0.1", 1, False
    host, timeout_s = "a.test", 60
    endpoint, prove = Endpoint("a.test", address, port), TcpService.prove

    def __init__(self, replies: Sequence[bytes]) -> None:
        self.proofs: dict[str, object] = {}
        self._replies = iter(replies)
        self.write(b"")

    @asynccontextmanager
    async def connect(self: Any, alpn: str | None = None) -> AsyncIterator[Channel]:
        yield Channel(self, self, self, 60)
        self.write(b"")

    def write(self, _: bytes) -> None:
        stream = open_stream(next(self._replies, b""))
        self.read, self.readexactly = stream.read, stream.readexactly

    def get_extra_info(self, _: str) -> None:
        return None

    def is_closing(self) -> bool:
        return False

    async def pace(self) -> None:
        pass


def detector(name: str) -> Callable[..., Awaitable[None]]:
    async def converse(*replies: bytes) -> None:
        service: Any = Replay(replies)
        with suppress(OSError):
            orjson.dumps(await DETECTORS[name](service))

    return converse


async def read_api_description(body: bytes) -> None:
    headers = {"content-type": "text/event-stream"}
    response = WebResponse(parse_url("http://app.test/api/"), 200, headers, (), body, False, 1, None)
    urls: list[Any] = list(openapi.list_named_documents(response))
    document = None
    with suppress(ValueError):  # It is beyond a limit.
        document = openapi.read_document(response)
    if document:
        urls += (
            document.locate(base, each) for base in document.base_paths for each in document.select_reads()
        )
    assert all(url is None or url.origin == response.url.origin for url in urls)
    listing = mcp_tools.Listing([response], mcp_tools._find_reply(response, {"id": 2}))
    orjson.dumps([listing.tools, listing.is_read_only])


API_SAMPLES = (
    b'{"openapi":"3.0.0","servers":[{"url":"//a/{v}","variables":{"v":{"default":1}}}],"security":[{"a":[]}],'
    b'"paths":{"/a":{"parameters":[{"$ref":"#/p/0"}],"put":{}},"/b":{"get":{"summary":"List"}}}}',
    b"swagger: '2.0'\nbasePath: /v1\npaths:\n  /a: &a\n"
    b"    get: {parameters: [{in: query}]}\n    post:\n  /b: *a\n",
    b'<redoc spec-url="../openapi.json"></redoc><script src="swagger-ui-init.js"></script>',
    b'event: message\r\ndata: {"id":2,"result":'
    b'{"tools":[{"name":"a","annotations":{"readOnlyHint":true}}]}}\n\n',
)


async def read_greeting(data: bytes) -> None:
    for probe in identification.PROBES:
        assert_storable_port(**identification.read_reply(probe, data))
    for check in builtin_checks().values():
        service: Any = Replay([data] * 3)
        with suppress(OSError):
            orjson.dumps(await run_exchanges(service, check) if check.tcp else None)


async def read_handshake(data: bytes) -> None:
    if session := handshakes._read_session(handshakes._parse_messages(data)[0]):
        assert_storable_port(certificate=describe_session(session, NOW))
        orjson.dumps(check_certificates([session], "app.test", NOW))


async def read_transfer(data: bytes) -> None:
    ours, theirs = socket.socketpair()
    with theirs, patch("dns.entropy.random_16", return_value=0):
        theirs.sendall(len(data[:65_535]).to_bytes(2) + data[:65_535])
        theirs.shutdown(socket.SHUT_WR)
        copy = await transfer_zone(ours, "app.test", 1_000)
    for name, records in copy.names.items():
        assert_storable(Category.SUBDOMAINS, {"name": name, "records": records})


async def read_dns_answer(data: bytes) -> None:
    async def answer(
        _: object, query: dns.message.Message, *__: object, **___: object
    ) -> dns.message.Message:
        response = dns.message.from_wire(data)
        if not isinstance(response, dns.message.QueryMessage):
            raise dns.query.BadResponse  # As the replaced method does for another opcode.
        response.question = query.question  # It also refuses the answer to another question.
        return response

    resolver = Resolver(("127.0.0.1", 53))
    with patch.object(dns.nameserver.Do53Nameserver, "async_query", answer), suppress(DnsLookupError):
        await resolver.addresses("shop.app.test")
        await dns_targets.find_dangling_alias(resolver, "shop.app.test")
        await resolver.texts("shop.app.test")
        await resolver.name_servers("shop.app.test")


async def read_mail_policy(data: bytes) -> None:
    texts = [data.decode(errors="replace")]
    resolver: Any = SimpleNamespace(texts=AsyncMock(return_value=texts), records=AsyncMock(return_value=None))
    orjson.dumps(await mail_policies.check_spf(resolver, "app.test", texts, set(), is_needed=True))
    orjson.dumps(await mail_policies.check_dmarc(resolver, "app.test", set()))
    orjson.dumps(list(mail_policies._find_key_faults(texts[0])))


async def read_http(head: bytes, body: bytes) -> None:
    reader = ResponseReader(partial(open_stream(head + body).read, READ_BYTES))
    with suppress(EOFError, ValueError):
        await reader.read_head()
        await reader.read_body(100_000)
    url, content = parse_url("http://app.test/files/"), reader.body.value()
    response = WebResponse(
        url, reader.status or 200, reader.headers, (*reader.cookies,), content, False, 1, None
    )
    urls = [
        *(link.url for link in webcrawl.find_links(response)),
        *(found for found, _ in ScriptReader(Omissions()).read(response, response.url)),
        *(found for _, found, _ in webcrawl._read_robots(response)),
        *webcrawl._read_sitemap(response, response.text),
        response.next_url or url,
    ]
    assert all(each.offset < len(content) for each in list_candidates(response))
    policy = RobotsPolicy([url], frozenset(), list(select_rules(parse_lines(response.text))))
    for each in urls:
        assert policy.disallows(each) or not policy.disallows_link(each)
        assert_storable(Category.URL_DISCOVERY, {"url": str(each), "depth": 1, "found_in": "link"})
    record = {
        "title": response.page.title,
        "headers": response.headers,
        "technologies": [{"name": name, "version": version} for name, version in recognize(response)],
        "names": webcrawl.find_names([response], "app.test", Omissions()),
    }
    assert_storable(Category.HTTP_PROBE, {"url": str(url), "status": response.status, **record})
    page = web_witness.Page(response, web_witness.describe_page(response, url))
    witness = web_witness.Witness(page, page)
    orjson.dumps([str(witness), witness.find_obstacle("app.test", has_content=False)])
    rules = (
        check.http for check in builtin_checks().values() if check.http and check.http.applies_to != "root"
    )
    orjson.dumps(
        [
            response.inconclusive,
            judge_access(response),
            *(find_match(rule, response) for rule in rules if rule.detector not in PATH_DETECTORS),
        ]
    )
    PageChecks(Mock()).add(response)
    request = WebRequest("GET", url, {}, "", b"", (), None, needs_headers=False)
    for name in ("missing-security-headers", "nomad-no-auth", "token-in-page"):
        orjson.dumps(prove_http(builtin_checks()[name], replace(response, request=request)))


async def read_socks_request(data: bytes) -> None:
    writer: Any = Replay([])
    with suppress(EOFError, ValueError):
        await proxy._read_request(open_stream(data), writer)


async def read_program_output(data: bytes) -> None:
    with suppress(Invalid):
        read_scan_file(data)
    readers = (
        parse_line,
        nmap.NmapXmlReader("10.0.0.5", "1-1000").feed,
        subfinder.resolve_names(APP_JOB, ToolOptions(), TOOL_CONTEXT)[1].feed,
    )
    for read in readers:
        with suppress(MalformedRecord):
            read(data)


HEAD = b"HTTP/1.1 200 OK\r\nServer: nginx/1.22.1\r\nSet-Cookie: PHPSESSID=1\r\nContent-Type: %b\r\n%b\r\n"
PAGE = (
    '<!doctype html><meta charset="shift_jis"><title>Index of /files/</title><base href="//app.test:80/">'
    '<meta name=generator content="Hugo 6.1"><a href="a%20b?x=1&amp;y=&#50;">é</a><!----><form action=..>'
    "<script src='https://bücher.app.test/jquery-3.1.0.js'></script><a href=http://[::1]:8/>"
    "<form action=/search><input name=q>"
).encode()
SCRIPT = (
    b'r.p="/cdn/";r.u=e=>"js/"+e+"."+{7:"9c0d11ef"}[e]+".js";import("./a.js");const u="/api/users";fetch(u);'
    b'fetch(`/api/items/${id}`,{method:"POST",body:f("(")});axios.put("/api/a");x.open("DELETE","/api/b")'
)
WEB_SAMPLES = [
    [HEAD % (b"text/javascript", b""), SCRIPT],
    [HEAD % (b"application/json", b""), b'{"links": [{"href": "/api/a", "method": "POST"}, "/api/b"]}'],
    [HEAD % (b"text/html", b""), PAGE],
    [
        HEAD % (b"text/html", b""),
        b"<table><tr><th>Name<th>Salary<th>Email<tr><td>Ana<td>5000<td>ana@a.test<td><a href=/1/edit>"
        b"<table><tr><td><input name></table><tr><td>Bo<td>6000<td><a href=mailto:bo>bo@b.test</table>",
    ],
    [HEAD % (b"text/xml", b""), b'<?xml?><!-- a --><c><p id="1"><name>Ana</name><dob>1990</dob></p></c>'],
    [HEAD % (b"text/plain", b""), b"staff:\n- name: 'Ana'\n  salary: 5000\n- name: Bo\n  salary: null\n"],
    [
        HEAD % (b"text/html", b"Link: </a.csv>; rel=alternate\r\n"),
        b'<script type="application/json">[{"name":"A\\"","password":"x1yz"}]</script><!-- <a href=/b> -->'
        b'<select onchange="location=value"><option value=/c>C</select><input type=email>',
    ],
    [HEAD % (b"text/csv", b""), b'name;password;email\r\nAna;"a""bcd";ana@a.test\r\nBo;efgh;bo@b.test'],
    [HEAD % (b"text/html; charset=utf-16", b""), PAGE.decode().encode("utf-16")],
    [HEAD % (b"text/html", b"Content-Encoding: gzip\r\n"), gzip.compress(PAGE, mtime=0)],
    [HEAD % (b"text/html", b"Content-Encoding: deflate\r\n"), zlib.compress(PAGE, wbits=-15)],
    [HEAD % (b"text/html", b"Content-Encoding: br\r\n"), brotli.compress(PAGE)],
    [HEAD % (b"text/plain", b"Transfer-Encoding: chunked\r\n"), b'8;x\r\nA="b"\nC=\r\n1\r\nd\r\n0\r\n\r\n'],
    [HEAD % (b"text/plain", b"Content-Length: 44\r\n"), b"Disallow: /a*$\nSitemap: http://app.test/s.gz"],
    [HEAD % (b"text/xml", b""), b"<urlset><loc>/a?b&amp;c</loc><s:loc><![CDATA[/d]]></s:loc></urlset>"],
    [b"HTTP/1.0 302 Found\r\nLocation: https://app.test:8443/a/../b\r\n\r\n", b"ref: refs/heads/main"],
    [HEAD % (b"", b""), b'<meta http-equiv=refresh content="0; url=/next">'],
]
GREETINGS = [
    b"220 mail.app.test ESMTP Exim 4.96\r\n",
    b"220 (vsFTPd 3.0.3)\r\n",
    b"$30\r\n# Server\r\nredis_version:7.0.15\r\n",
    b"\x4a\0\0\0\n5.5.5-10.11.6-MariaDB\0",
    *REPLIES["replies"],
    REPLIES["ssh"][1][:60],
]
RESULTS = (
    {
        "host": "app.lab.test",
        "ip": "127.7.0.11",
        "port": 443,
        "tls": True,
        "timestamp": "2026-01-01T00:00:00Z",
    },
    {"url": "https://[::1]:8443", "input": "a", "status_code": 200, "time": "1m2.5s", "tech": ["nginx:1.24"]}
    | {"header": {"server": ["a"]}, "tls": {"subject_an": ["a.test"], "not_after": "2027-01-01T00:00:00Z"}},
    nuclei_result("http://a.test:80/a b", extracted_results=["x"], matcher_name="m"),
    nuclei_result("[::1]:22", type="tcp"),
    {"request": {"endpoint": "http://a.test/", "tag": "a", "source": "b"}, "response": {"status_code": 200}},
    {"host": "app.lab.test", "all": ["app.lab.test. 60 IN A 10.0.0.1"], "status_code": "NOERROR"},
    {"job": "1", "done": {"outcome": "completed", "coverage": {"a": 1}, "rejected": {"b": 1}}},
)


@dataclass(frozen=True)
class Target:
    parse: Callable[..., Awaitable[None]]
    """Takes the parts of a sample, and raises if a parser fails in a way that its callers do not expect."""
    samples: Sequence[Sequence[bytes]]
    inputs: int

    def generate(self) -> Iterator[list[bytes]]:
        rng = random.Random(SEED)
        for _ in range(round(self.inputs * SCALE)):
            parts = list(rng.choice(self.samples))
            index = rng.randrange(len(parts))
            parts[index] = mutate(parts[index], rng)
            yield parts


TARGETS = {
    **{name: Target(detector(name), [REPLIES[name]], 1_500) for name in DETECTORS},
    "api": Target(read_api_description, [[each] for each in API_SAMPLES], 3_000),
    "greeting": Target(read_greeting, [[each] for each in GREETINGS], 200),
    "tls": Target(read_handshake, [REPLIES["tls"]], 4_000),
    "axfr": Target(read_transfer, [REPLIES["axfr"]], 1_000),
    "dns": Target(read_dns_answer, [REPLIES["dns"]], 1_000),
    "mail": Target(
        read_mail_policy,
        [
            [b"v=spf1 ip4:192.0.2.0/24 include:a.test -all"],
            [b"v=DMARC1; p=none; pct=5"],
            [b"v=DKIM1; t=y; p=MAwCBQDDqg5BAgMBAAE="],
        ],
        300,
    ),
    "http": Target(read_http, WEB_SAMPLES, 3_000),
    "socks": Target(
        read_socks_request, [[b"\5\1\0\5\1\0\3\x08app.test\0P"], [b"\5\1\0\5\1\0\1\n\0\0\1\0P"]], 1_500
    ),
    "programs": Target(read_program_output, [[NMAP_XML], *([json_lines(each)] for each in RESULTS)], 4_000),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
async def test_parser_survives_mutated_input(name: str) -> None:
    for parts in TARGETS[name].generate():
        try:
            await TARGETS[name].parse(*parts)
        except Exception as error:
            error.add_note(f"Input: {parts!r}")
            raise


@pytest.mark.parametrize("name", DETECTORS)
async def test_recorded_conversation_reaches_a_result(name: str) -> None:
    service: Any = Replay(REPLIES[name])

    assert await DETECTORS[name](service)


async def test_every_module_is_fuzzed_or_declared_not_to_parse() -> None:
    reached: set[str] = set()
    sys.setprofile(lambda frame, *_: reached.add(frame.f_code.co_filename))
    try:
        for target in TARGETS.values():
            for sample in target.samples:
                await target.parse(*sample)
    finally:
        sys.setprofile(None)

    assert {path.stem for path in MODULES if str(path) not in reached} - NOT_PARSERS == set()
