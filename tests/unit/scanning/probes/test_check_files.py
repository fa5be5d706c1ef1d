"""The format of check files, and the rules by which the probes run them."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from runlane.cli.check_files import read_checks
from runlane.cli.check_trial import run_trial
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.scan_request import parse_request
from runlane.core.documents import load_document
from runlane.core.errors import Invalid
from runlane.registry.definitions.builtin import BUILTIN
from runlane.scanning.probes import exchanges, netcheck, udpcheck, webcheck
from runlane.scanning.probes.job import BadInput, EgressDenied, RunJob
from runlane.scanning.tools.checks import CATALOG, builtin_checks, find_equivalent, select_checks
from runlane.scanning.tools.checks.model import compile_pattern
from runlane.scanning.tools.checks.validation import MAX_FILE_BYTES, validate_check
from runlane.scanning.tools.portlists import parse_ports
from runlane.scanning.tools.records import parse_finding_record
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http
from tests.support.tcp import serve_tcp

GUIDE = (Path(__file__).parents[4] / "docs/guides/checks/custom.md").read_text()
WEB_CHECK, TCP_SECTION = map(yaml.safe_load, re.findall("(?s)```yaml(.*?)```", GUIDE))
TCP_CHECK = {**WEB_CHECK, "http": None, "services": ["billing"], **TCP_SECTION}
ID = WEB_CHECK["id"]
MISSING = page("Not found", status=404)


async def scan(probe: RunJob, target: dict[str, Any], **options: Any) -> tuple[list[Any], Any]:
    return await run_job(probe, {"host": "127.0.0.1", "tls": False, **target}, **options)


def billing(request: Request) -> Reply:
    return page("<h1>Billing 2.1 hunter2") if request.target.endswith("/internal/status") else MISSING


def test_builtin_files_are_valid_and_give_valid_findings() -> None:
    texts = [(path, text) for path in CATALOG.glob("*/*") for text in path.read_bytes().split(b"\n---\n")]
    for path, text in texts:
        check = validate_check(load_document(text, path.name, MAX_FILE_BYTES))
        check.compile_patterns()
        assert parse_finding_record(check.finding("e" * 9_000, None, host="a.test")).check == check.id
        assert path.stem in (check.id, "protocols")

    assert len(texts) == len(builtin_checks())


def test_default_ports_include_those_of_tcp_and_web_checks() -> None:
    assert {22, 11300, 19999} <= set(parse_ports(None))
    assert 5353 not in parse_ports(None)


def test_each_script_and_template_belongs_to_one_check() -> None:
    for check in builtin_checks().values():
        assert all(find_equivalent("nmap", name) is check for name in check.nmap)
        assert all(find_equivalent("nuclei", name) is check for name in check.nuclei)


@pytest.mark.parametrize("tool", ["webcheck", "netcheck", "udpcheck"])
@pytest.mark.parametrize("enabled", [True, False])
def test_default_passwords_need_the_option(tool: str, enabled: bool) -> None:
    assert any("CWE-1392" in each.cwe for each in select_checks(tool, {"default_logins": enabled})) is enabled


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"severity": "bad"}, "severity: .*'bad'"),
        ({"port": 1}, "port: No such field"),
        ({"ports": [70_000]}, "70000"),
        ({"id": "exposed-git"}, "Another check"),
        (TCP_SECTION, "exactly one"),
        ({"http": {"paths": ["/a"]}}, "Add a pattern"),
        ({"http": {"paths": "/a", "match": ["a"]}}, "http.paths"),
        ({"http": {"paths": ["//other.test/"], "match": ["a"]}}, "other.test"),
        ({"http": {"paths": ["/"], "match": ["(?=a)"]}}, "RE2"),
        ({"http": {"paths": ["/"], "match": ["a"], "method": "DELETE"}}, "DELETE"),
        ({"http": {"paths": ["/"], "match": ["a"], "headers": {"A": "b\r\nC: d"}}}, "one line"),
        ({"http": None, "tcp": [{"send": r"\q", "expect": "a"}]}, "unknown escape"),
        ({"http": None, "tcp": [{"send": "{{x}}", "expect": "a"}]}, "'x' is not defined"),
        ({"http": None, "tcp": [{"expect": "a*"}]}, "empty response"),
        ({"http": None, "udp": {"send": "{{value}}" * 21, "expect": "a"}}, "at most 20 variables"),
    ],
)
def test_invalid_check_is_refused(tmp_path: Path, change: dict[str, object], message: str) -> None:
    (tmp_path / "billing.yaml").write_text(yaml.dump(WEB_CHECK | change))

    with pytest.raises(CommandError, match=message):
        read_checks([tmp_path])


def test_server_compiles_no_pattern() -> None:
    before = compile_pattern.cache_info()

    BUILTIN["builtin_only"].with_config({"*": {"checks": [WEB_CHECK, TCP_CHECK | {"id": "tcp"}]}})

    assert compile_pattern.cache_info() == before


def test_oversized_checks_are_refused_before_they_are_parsed() -> None:
    with pytest.raises(Invalid, match="exceed"):
        BUILTIN["builtin_only"].with_config({"*": {"checks": ["a " * 50_000]}})


@pytest.mark.parametrize("probe", [netcheck.run_job, udpcheck.run_job, webcheck.run_job])
async def test_invalid_pattern_or_unknown_id_fails_the_job(probe: RunJob) -> None:
    with pytest.raises(BadInput, match="RE2"):
        await scan(probe, {"port": 1}, checks=[TCP_CHECK | {"tcp": [{"expect": "(?=a)"}]}])
    with pytest.raises(BadInput, match="'redis-noauth'"):
        await scan(probe, {"port": 1}, only=["redis-noauth"])


@pytest.mark.parametrize(
    "body", ["", "OK", "[]", "{}", '{"status":"success"}', "<html><title>Shop</title>PATH"]
)
@pytest.mark.usefixtures("_script_feeds")
async def test_no_web_check_matches_a_site_that_answers_200_to_everything(body: str) -> None:
    ids = {check.id for check in builtin_checks().values() if check.http} - {"missing-security-headers"}
    async with serve_http(lambda request: Reply(body.replace("PATH", request.target).encode())) as server:
        findings, done = await scan(
            webcheck.run_job, {"port": server.port}, only=[*ids], default_logins=True, intrusive=True
        )

    assert (findings, set(done.coverage["checks"])) == ([], ids)


@pytest.mark.parametrize(
    ("check", "product", "article"),
    [
        ("web-terminal-no-auth", "<title>ttyd - Terminal</title>", "<title>ttyd tips</title>gotty.js"),
        ("database-console-no-auth", "<title>pgweb</title>", "<title>Why we like pgweb</title>"),
        ("database-console-no-auth", "<title>Home - Mongo Express</title>", "<title>Mongo Express course<"),
        (
            "file-browser-no-auth",
            "<title>SeaweedFS Filer</title>",
            "<li>copyparty</li><li>miniserve</li><li>SeaweedFS Filer</li>",
        ),
    ],
)
async def test_page_about_a_product_is_not_the_product(check: str, product: str, article: str) -> None:
    async def count_findings(body: str) -> int:
        async with serve_http(lambda _: page(body)) as server:
            return len((await scan(webcheck.run_job, {"port": server.port}, only=[check]))[0])

    assert (await count_findings(product), await count_findings(article)) == (1, 0)


@pytest.mark.parametrize(
    ("status", "body", "is_proxy"),
    [
        (404, "Virtual host not found", False),
        (404, "No such domain", False),
        (500, "Cannot resolve a tenant for runlane.invalid", False),
        (500, "Database error: Name or service not known", False),
        (502, "DNS lookup failure for: runlane.invalid", True),
        (502, "ERR_READ_ERROR", True),
        (503, "ERR_DNS_FAIL", True),
        (503, "ERR_CANNOT_FORWARD", False),
    ],
)
async def test_unknown_virtual_host_is_not_an_open_proxy(status: int, body: str, is_proxy: bool) -> None:
    async with serve_http(lambda _: page(f"{body}</html>", status=status)) as server:
        target = {"port": server.port, "service": "proxy"}
        findings, done = await scan(netcheck.run_job, target, only=["http-open-proxy"])

    assert bool(findings) is is_proxy
    is_conclusive = "http-open-proxy" in done.coverage.get("checks", [])
    assert is_conclusive is (is_proxy or status < 500)


async def test_no_tcp_check_matches_a_site_that_answers_200_to_everything() -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nOK")
        writer.write_eof()
        await reader.read()

    async with serve_tcp(respond) as port:
        findings, done = await scan(
            netcheck.run_job, {"port": port}, only=[*builtin_checks()], default_logins=True
        )

    assert (findings, done.coverage["checks"]) == ([], ["http-open-proxy"])


async def test_start_url_is_checked_like_a_root_and_evidence_is_only_the_named_group() -> None:
    async with serve_http(
        lambda request: billing(request) if "/app/" in request.target else MISSING
    ) as server:
        start = f"http://127.0.0.1:{server.port}/app"
        [finding], _ = await scan(
            webcheck.run_job, {"port": server.port}, checks=[WEB_CHECK], only=[ID], start_urls=[start]
        )

    assert finding["url"] == f"{start}/internal/status"
    assert finding["evidence"].endswith(": Billing 2.1")


@pytest.mark.parametrize(
    ("change", "is_reported"),
    [
        ({}, False),
        ({"values": ["a:b"], "default_login": True}, False),
        ({"values": ["a:b"]}, True),
        ({"values": ["a:b"], "default_login": True, "http": {"applies_to": "pages", "match": ["zz"]}}, True),
    ],
)
async def test_values_that_are_never_tried_are_reported(change: dict[str, Any], is_reported: bool) -> None:
    options = {"checks": [WEB_CHECK | change], "only": [ID, "sql-error"], "default_logins": True}
    async with serve_http(lambda _: MISSING) as server:
        _, result = await scan(webcheck.run_job, {"port": server.port}, intrusive=True, **options)

    assert (result.error or "").startswith(f"{ID}: The check's `values` were not tried.") is is_reported
    assert "sql-error" not in (result.error or "")


@pytest.mark.parametrize(("status", "is_settled"), [(404, True), (500, False)])
@pytest.mark.parametrize(
    ("check", "path"),
    [("exposed-svn", "/old/.svn/wc.db"), ("token-in-page", "/old.js"), ("grafana-no-auth", "/api/org")],
)
async def test_earlier_finding_is_rechecked_at_its_url(
    check: str, path: str, status: int, is_settled: bool
) -> None:
    replies = {"/": page("<title>Shop</title>"), path: page("x", status=status)}
    async with serve_http(lambda request: replies.get(request.target, MISSING)) as server:
        target = {"port": server.port, "known_findings": [f"{check} http://127.0.0.1:{server.port}{path}"]}
        _, done = await scan(webcheck.run_job, target, skip=[*builtin_checks().keys() - {check}])

    assert path in server.targets
    assert (check in done.coverage["checks"] and "inconclusive" not in done.coverage) is is_settled


async def test_page_that_the_scans_credentials_open_is_not_missing_authentication() -> None:
    async with serve_http(
        lambda request: billing(request) if "cookie" in request.headers else MISSING
    ) as server:
        checks = [WEB_CHECK, WEB_CHECK | {"id": "open", "cwe": ["CWE-306"]}]
        findings, _ = await scan(
            webcheck.run_job, {"port": server.port}, checks=checks, only=[ID, "open"], headers={"Cookie": "a"}
        )

    assert [each["check"] for each in findings] == [ID]


async def test_secret_at_the_end_of_a_large_script_is_found() -> None:
    replies = {"/": page("<script src=a.js></script>"), "/a.js": Reply(b" " * 2**21 + b"glpat-" + b"1" * 20)}
    async with serve_http(lambda request: replies.get(request.target, MISSING)) as server:
        [finding], _ = await scan(webcheck.run_job, {"port": server.port}, only=["token-in-page"])

    assert finding["evidence"] == "GitLab token: glpat-1111*** on line 1"


@pytest.mark.parametrize(
    ("reply", "expected"),
    [(b"OK", (1, [ID], None)), (b"LOGIN REQUIRED", (0, [ID], None)), (b"BUSY", (0, [], "incomplete"))],
)
async def test_tcp_check_is_covered_only_after_a_recognized_response(reply: bytes, expected: object) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"READY 42\n")
        await reader.readuntil(b"LIST 42\r\n")
        writer.write(reply)

    async with serve_tcp(respond) as port:
        findings, done = await scan(
            netcheck.run_job, {"port": port, "service": "billing"}, checks=[TCP_CHECK]
        )

    assert (len(findings), done.coverage["checks"], done.reason) == expected
    assert ("redis-no-auth" in done.coverage["ruled_out"]) is (reply != b"BUSY")


def rpc_reply(status: int) -> bytes:
    return b"\x80\0\0\x24RLNE" + (1).to_bytes(4) + bytes(16) + status.to_bytes(4)


@pytest.mark.parametrize(
    ("check", "denial", "busy"),
    [
        ("ftp-anonymous", b"530 Login incorrect.\r\n", b"530 The maximum number of clients is connected\r\n"),
        (
            "x11-no-auth",
            b"\0\x16\x0b\0No protocol specified",
            b"\0\x21\x0b\0Maximum number of clients reached",
        ),
        (
            "stomp-no-auth",
            b"ERROR\nmessage:The password is invalid\n",
            b"ERROR\nmessage:Broker is stopping\n",
        ),
        ("postgresql-no-auth", b"E\0C08P01\0Mno such user\0", b"E\0C08P01\0Mno more connections allowed\0"),
        ("rtsp-no-auth", b"RTSP/1.0 401 Unauthorized\r\n", b"RTSP/1.0 453 Not Enough Bandwidth\r\n"),
        ("nfs-no-auth", rpc_reply(13), rpc_reply(10_008)),
        ("smtp-user-enumeration", b"502 VRFY is disabled\r\n", b"451 Lookup failure\r\n"),
        ("svnserve-no-auth", b"( failure ( ( 170001 0: ) ) )", b"( failure ( ( 24 0: ) ) )"),
        ("pop3-cleartext-login", b"-ERR Unknown command\r\n", b"-ERR [SYS/TEMP] Backend is down\r\n"),
    ],
)
async def test_denial_passes_a_check_but_a_busy_answer_does_not(
    monkeypatch: pytest.MonkeyPatch, check: str, denial: bytes, busy: bytes
) -> None:
    monkeypatch.setattr(exchanges, "BUSY_DELAYS_S", ())
    greetings = {"ftp": b"220 \r\n", "smtp": b"220 \r\n", "pop3": b"+OK\r\n", "svnserve": b"( success ( 2 "}

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(greetings.get(check.partition("-")[0], b""))
        await reader.read(1_000)
        writer.write(reply)

    passed = []
    async with serve_tcp(respond) as port:
        for reply in (denial, busy):  # noqa: B007
            target = {"port": port, "service": "other", "tls": False}
            passed.append((await scan(netcheck.run_job, target, only=[check]))[1].coverage["verified"])

    assert passed == [[check], []]


@asynccontextmanager
async def serve_udp(received: list[bytes], *, ignored: int) -> AsyncIterator[dict[str, Any]]:
    """Answer all but the first `ignored` datagrams, and yield the options that check this server."""

    class Server(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, addr: Any) -> None:
            received.append(data)
            if len(received) > ignored:
                transport.sendto(b"pong", addr)

    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Server, ("127.0.0.1", 0))
    with closing(transport):
        ports = [transport.get_extra_info("sockname")[1]]
        check = WEB_CHECK | {"http": None, "ports": ports, "udp": {"send": "ping", "expect": "pong"}}
        yield {"checks": [check], "only": [ID]}


async def test_lost_datagram_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(udpcheck, "REPLY_TIMEOUTS_S", (0.01, 60))
    async with serve_udp([], ignored=1) as options:
        [finding], done = await scan(udpcheck.run_job, {}, **options)

    assert (finding["protocol"], done.coverage["checks"]) == ("udp", [ID])


async def test_silent_host_passes_no_udp_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(udpcheck, "REPLY_TIMEOUTS_S", (0.01,))
    async with serve_udp([], ignored=1) as options:
        findings, done = await scan(udpcheck.run_job, {}, **options)

    assert (findings, done.reachable, done.coverage["checks"], done.coverage["ruled_out"]) == (
        [],
        False,
        [],
        [],
    )


@pytest.mark.core
async def test_udp_checks_keep_to_the_scope() -> None:
    received: list[bytes] = []
    async with serve_udp(received, ignored=0) as options:
        _, left_out = await scan(udpcheck.run_job, {}, ports="80", **options)
        assert left_out.coverage == {}  # With a coverage, the host would count as unreachable.
        await scan(udpcheck.run_job, {}, deny=[f":{options['checks'][0]['ports'][0]}"], **options)
        with pytest.raises(EgressDenied):
            await scan(udpcheck.run_job, {}, deny=["127.0.0.1/32"], **options)

    assert received == []


@pytest.mark.parametrize(
    ("reply", "code"),
    [(None, ExitCode.CHECK_FAILED), (MISSING, ExitCode.OK), (page("x", status=500), ExitCode.RUN_FAILED)],
)
async def test_trial_tells_found_passed_and_inconclusive_apart(
    tmp_path: Path, reply: Reply | None, code: ExitCode
) -> None:
    (file := tmp_path / "billing.yaml").write_text(yaml.dump(WEB_CHECK))
    async with serve_http(lambda request: reply or billing(request)) as server:
        assert (
            await asyncio.to_thread(
                run_trial, str(file), f"127.0.0.1:{server.port}", default_logins=False, intrusive=False
            )
            is code
        )


def test_scan_adds_check_files_and_their_ports(tmp_path: Path) -> None:
    (tmp_path / "billing.yaml").write_text(yaml.dump(WEB_CHECK))

    config = parse_request(["a.test"], checks=[tmp_path]).config

    assert config["*"] == {"checks": [WEB_CHECK]}
    assert set(parse_ports(config["ports"]["ports"])) == {8450, *parse_ports(None)}


def test_scan_names_the_invalid_check_file(tmp_path: Path) -> None:
    (tmp_path / "draft.yml").write_text("id: draft")

    with pytest.raises(CommandError, match=r"draft\.yml: name: This is required"):
        parse_request(["a.test"], checks=[tmp_path])


@pytest.mark.parametrize(
    "fields",
    [
        {"headers": {"transfer-encoding": "chunked"}},
        {"headers": {"Content-Length": "0"}},
        {"body": "GET /private HTTP/1.1\r\n\r\n"},
    ],
)
def test_custom_check_cannot_hide_a_second_request(fields: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"http\.(headers|body): Remove"):
        validate_check(WEB_CHECK | {"http": {"paths": ["/"], "match": ["a"], **fields}})
