"""Vulnerability checks, certificate inspection and technology detection."""

import base64
import ssl
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.scanning.probes import webcheck
from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.technologies import recognize
from runlane.scanning.probes.tls import TlsSession, describe_session
from runlane.scanning.probes.web_detectors import (
    find_cleartext_password,
    find_exposed_env,
    find_exposed_git,
    find_listing,
    find_missing_headers,
)
from runlane.scanning.tools import Category, parse_records
from runlane.scanning.tools.records import FindingRecord
from runlane.scanning.tools.urls import parse_url
from tests.support.scanner.probe_servers import (
    Reply,
    Request,
    WebServer,
    page,
    run_job,
    serve_http,
    server_context,
)

GIT_HEAD = "ref: refs/heads/main\n"
ENV_FILE = "# secrets\nexport API_KEY='s3cret'\nDB_PASSWORD=hunter2\n\n"
COMPLETE = {
    "Content-Security-Policy": "default-src 'self'",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Strict-Transport-Security": "max-age=31536000",
}
NGINX = '<title>Index of /f/</title><pre><a href="../">../</a><a href="b.txt">b.txt</a></pre>'
APACHE = '<title>Index of /f</title><a href="?C=N;O=D">Name</a><a href="/">Parent</a><a href="sub/">sub/</a>'
PYTHON = "<title>Directory listing for /f/</title><ul><li><a href=a%20b.txt>a b.txt</a></ul>"


def response(
    body: str,
    url: str = "http://app.test/f/",
    *,
    html: bool = True,
    status: int = 200,
    headers: Mapping[str, str] | None = None,
) -> WebResponse:
    head = {"content-type": "text/html" if html else "text/plain"}
    head |= {name.lower(): value for name, value in (headers or {}).items()}
    return WebResponse(parse_url(url), status, head, (), body.encode(), False, 1, None)


async def check(
    server: WebServer, *, scheme: str = "http", **options: Any
) -> tuple[list[FindingRecord], Any]:
    url = f"{scheme}://app.test:{server.port}/"
    target = {"host": "app.test", "address": server.host, "port": server.port, "url": url}
    records, done = await run_job(webcheck.run_job, target, **options)
    parsed = parse_records(Category.VULNERABILITIES, records)
    assert parsed.reasons == {}
    return [record for record in parsed.records if isinstance(record, FindingRecord)], done


@pytest.mark.parametrize(("action", "is_weak"), [("http://app.test/in", True), ("/in", False)])
def test_https_page_must_submit_its_password_over_https(action: str, is_weak: bool) -> None:
    body = f"<form action=http://app.test/search></form><form action={action}><input type=PASSWORD>"

    assert bool(find_cleartext_password(response(body, "https://app.test/"))) is is_weak


class TestProbe:
    async def test_planted_findings_are_reported_at_their_urls(self) -> None:
        replies = {
            "/": page("hello"),
            "/.git/HEAD": Reply(GIT_HEAD.encode()),
            "/.env": Reply(ENV_FILE.encode(), headers={"Content-Type": "application/octet-stream"}),
        }

        async with serve_http(
            lambda request: replies.get(request.target, page("gone", status=404))
        ) as server:
            findings, done = await check(server)

        origin = f"http://app.test:{server.port}"
        assert {(finding.check, finding.url) for finding in findings} == {
            ("exposed-git", f"{origin}/.git/HEAD"),
            ("exposed-env", f"{origin}/.env"),
            ("missing-security-headers", f"{origin}/"),
        }
        assert not any("s3cret" in str(finding) or "hunter2" in str(finding) for finding in findings)
        assert (done.complete, done.reachable) == (True, True)
        assert done.coverage["url"] == f"{origin}/"
        assert {"directory-listing", *(each.check for each in findings)} <= set(done.coverage["checks"])

    @pytest.mark.parametrize("body", [GIT_HEAD, "KEY=VALUE\n"])
    async def test_catch_all_server_causes_no_false_positives(self, body: str) -> None:
        async with serve_http(
            lambda _: Reply(body.encode(), headers={"Content-Type": "text/plain"})
        ) as server:
            findings, done = await check(server)

        assert findings == []
        assert done.complete

    @pytest.mark.parametrize(
        ("password", "enabled", "tries", "found"),
        [
            ("admin", True, 1, ["default-login"]),
            ("password", True, 2, ["default-login"]),
            ("changed", True, 2, []),
            ("admin", False, 0, []),
        ],
    )
    async def test_default_logins_are_opt_in_and_limited(
        self, password: str, enabled: bool, tries: int, found: list[str]
    ) -> None:
        token = base64.b64encode(f"admin:{password}".encode()).decode()
        seen: list[str] = []

        def reply(request: Request) -> Reply:
            if "authorization" in request.headers:
                seen.append(request.headers["authorization"])
            if request.headers.get("authorization") == f"basic {token}".lower():
                return page("in", COMPLETE)
            return Reply(b"no", status=401, headers={"WWW-Authenticate": 'Basic realm="x"'})

        async with serve_http(reply) as server:
            findings, done = await check(
                server, default_logins=enabled, only=["default-login"], max_directories=0
            )

        assert [finding.check for finding in findings] == found
        assert len(seen) == tries
        assert ("default-login" in done.coverage["checks"]) is enabled
        assert not any(token in str(finding) for finding in findings)

    async def test_secure_service_has_no_findings(self) -> None:
        def respond(request: Request) -> Reply:
            return page("x", COMPLETE) if request.target == "/" else page("gone", status=404)

        async with serve_http(respond) as server:
            findings, _ = await check(server)

        assert findings == []

    async def test_unresponsive_service_has_empty_coverage(self) -> None:
        async with serve_http(lambda _: b"") as server:
            findings, done = await check(server)

        assert (findings, done.complete, done.reachable) == ([], False, False)
        assert done.coverage["checks"] == []

    async def test_check_without_a_response_is_not_covered(self) -> None:
        def respond(request: Request) -> Reply | bytes:
            return b"" if "/.git/HEAD" in server.targets else page("x", status=404)

        async with serve_http(respond) as server:
            _, done = await check(server)

        assert "exposed-git" not in done.coverage["checks"]
        assert "exposed-env" in done.coverage["checks"]
        assert (done.reason, done.reachable) == ("incomplete", True)

    async def test_dropped_request_is_repeated(self) -> None:
        def respond(request: Request) -> Reply | bytes:
            if request.target != "/.env":
                return page("x", status=404)
            # The client itself repeats a request that fails on a reused connection.
            return b"" if server.targets.count("/.env") <= 2 else Reply(b"KEY=secret")

        async with serve_http(respond) as server:
            records, _ = await check(server)

        assert [record.check for record in records] == ["exposed-env"]

    async def test_forbidden_service_is_not_contacted(self) -> None:
        async with serve_http(lambda _: page("x")) as server:
            with pytest.raises(EgressDenied):
                await check(server, allow=["10.0.0.0/8"])

        assert server.connections == 0


class TestExposedFiles:
    @pytest.mark.parametrize(
        "body",
        [
            GIT_HEAD,
            "ref: refs/heads/größe+#1",
            "ref: refs/heads/feature/x-1",
            "\nref: refs/heads/main\r\n",
        ],
    )
    def test_git_head_is_detected(self, body: str) -> None:
        assert find_exposed_git(response(body, html=False)) == body.strip()

    @pytest.mark.parametrize("length", [40, 64])
    def test_detached_git_head_is_detected(self, length: int) -> None:
        assert find_exposed_git(response("a" * length, html=False)) == "Detached HEAD at commit aaaaaaa"

    @pytest.mark.parametrize(
        "body", ["", "ref:", "about ref: refs/heads/main", GIT_HEAD + "and more", "a" * 41]
    )
    def test_other_text_is_not_a_git_head(self, body: str) -> None:
        assert find_exposed_git(response(body, html=False)) is None

    def test_html_and_error_responses_are_ignored(self) -> None:
        assert find_exposed_git(response(f"<p>{GIT_HEAD}")) is None
        assert find_exposed_git(response(GIT_HEAD, html=False, status=403)) is None
        assert find_exposed_env(response("<pre>\nA=B\nC=D\nE=F")) is None
        assert find_exposed_env(response("A=B", html=False, status=404)) is None

    def test_env_with_only_public_variables_is_no_leak(self) -> None:
        assert find_exposed_env(response("VITE_API=/api\nNEXT_PUBLIC_NAME=Shop", html=False)) is None
        assert find_exposed_env(response("VITE_API=/api\nDB=x", html=False)) == "VITE_API=***\nDB=***"

    @pytest.mark.parametrize(
        "body",
        [
            'A="one\nsecret=two \\" three\nfour"\nB=1',
            "\ufeffA='one\r\nsecret=two'\r\nB = 1 # comment\r\n",
            "A=-----BEGIN KEY-----\nsecret\nsecret\nsecret==\n-----END KEY-----\nB=1",
            "A=one \\\n two \\\n three\nB=1",
            "set -a\nA=1\nB=2\nc2VjcmV0==",
            "A=1\nB=2\n" + "EMPTY=\n" * 600,
        ],
        ids=["double_quotes", "windows", "bare_key", "continuation", "stray_lines", "long"],
    )
    def test_environment_file_variants_are_detected(self, body: str) -> None:
        assert find_exposed_env(response(body)) == "A=***\nB=***"

    def test_values_of_an_environment_file_are_masked(self) -> None:
        assert find_exposed_env(response(ENV_FILE, html=False)) == "API_KEY=***\nDB_PASSWORD=***"

    @pytest.mark.parametrize(
        "body", ["", "# only a comment", "A=B\nprose", "1A=B", "{'a': 'b=c'}", "a b=c", "<A=B>"]
    )
    def test_other_text_is_not_an_environment_file(self, body: str) -> None:
        assert find_exposed_env(response(body, html=False)) is None


class TestListing:
    @pytest.mark.parametrize(
        "body",
        [
            NGINX,
            APACHE,
            PYTHON,
            APACHE + '<a href="mailto:root@app.test">',
            NGINX.replace("Index of /f/", "app.test - /f/"),
            NGINX.replace("Index of /f/", "Directory Listing For [/f/]"),
        ],
    )
    def test_listings_of_common_servers_are_detected(self, body: str) -> None:
        assert find_listing(response(body)) is not None

    def test_root_listing_is_detected(self) -> None:
        body = '<title>Index of /</title><a href="../">../</a><a href="archive/">archive/</a>'

        assert find_listing(response(body, "http://app.test/")) is not None

    @pytest.mark.parametrize(
        "body",
        [
            NGINX.replace("/f/", "/g/"),
            "<title>Index of /f/, a blog</title><a href=b.txt>",
            '<title>Index of /f/</title><p>An article.<a href="/posts/1">more</a>',
            '<title>Index of /f/</title><a href="https://elsewhere.test/">x</a>',
            '<title>Index of /f/</title><a href="sub/page">x</a>',
            "<title>Index of /f/</title>no links",
            "<h1>Index of /f/</h1><a href=b.txt>",
        ],
    )
    def test_pages_that_resemble_listings_are_ignored(self, body: str) -> None:
        assert find_listing(response(body)) is None

    def test_files_and_error_responses_are_ignored(self) -> None:
        assert find_listing(response(NGINX, "http://app.test/f")) is None
        assert find_listing(response(NGINX, html=False)) is None
        assert find_listing(response(NGINX, status=403)) is None


class TestHeaders:
    def test_missing_headers_are_named(self) -> None:
        assert find_missing_headers(response("x", headers={"Referrer-Policy": "no-referrer"})) == (
            "missing: content-security-policy, x-content-type-options, x-frame-options"
        )

    def test_hsts_is_required_only_over_https(self) -> None:
        headers = {name: value for name, value in COMPLETE.items() if name != "Strict-Transport-Security"}

        assert find_missing_headers(response("x", headers=headers)) is None
        assert find_missing_headers(response("x", "https://app.test/", headers=headers)) == (
            "missing: strict-transport-security"
        )

    def test_frame_ancestors_replace_frame_options(self) -> None:
        headers = {**COMPLETE, "Content-Security-Policy": "frame-ancestors 'none'", "X-Frame-Options": ""}

        assert find_missing_headers(response("x", headers=headers)) is None

    @pytest.mark.parametrize(("html", "status"), [(False, 200), (True, 404), (True, 301)])
    def test_only_successful_html_responses_are_checked(self, html: bool, status: int) -> None:
        assert find_missing_headers(response("x", html=html, status=status)) is None


@given(st.text(max_size=200), st.sampled_from(["/", "/f/", "/f"]))
def test_arbitrary_text_does_not_crash_the_checks(body: str, path: str) -> None:
    for html in (True, False):
        sample = response(body, f"http://app.test{path}", html=html)
        for find in (find_exposed_git, find_exposed_env, find_listing, find_missing_headers):
            find(sample)


@pytest.mark.parametrize("der", [b"", b"\x30\x03\x02\x01\x01", b"\x30" * 1_000, None])
def test_malformed_certificate_gives_a_partial_description(der: bytes | None) -> None:
    fields = describe_session(TlsSession("TLSv1.3", "AES", der), datetime.now(UTC))

    assert fields["version"] == "TLSv1.3"
    assert not fields.get("expired")
    assert not fields.get("self_signed")


@given(position=st.integers(0, 1_000), value=st.integers(0, 255))
def test_corrupted_certificate_never_raises(certificate_der: bytes, position: int, value: int) -> None:
    changed = bytearray(certificate_der)
    changed[position % len(changed)] = value

    describe_session(TlsSession(None, None, bytes(changed)), datetime.now(UTC) + timedelta(days=1))


@pytest.fixture(scope="module")
def certificate_der(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    folder = tmp_path_factory.mktemp("certificate")
    server_context(folder)
    pem = (folder / "app.test.pem").read_text()
    return ssl.PEM_cert_to_DER_cert(pem[pem.index("-----BEGIN CERTIFICATE") :])


@pytest.mark.parametrize(
    ("headers", "cookies", "markup", "expected"),
    [
        (
            {"server": "Apache/2.4.58 (Debian) OpenSSL/3.0"},
            (),
            "",
            [("Apache HTTP Server", "2.4.58"), ("OpenSSL", "3.0")],
        ),
        ({"server": "nginx"}, (), "", [("nginx", None)]),
        ({"server": "not-an-nginxish-thing"}, (), "", []),
        ({}, ("JSESSIONID", "x"), "", [("Java Servlet", None)]),
        ({"x-powered-by": "PHP/8.2"}, ("PHPSESSID",), "", [("PHP", "8.2")]),
        ({}, (), '<meta name=Generator content="Hugo 0.128.0">', [("Hugo", "0.128.0")]),
        ({}, (), "<script src=/js/jquery-3.7.1.min.js>", [("jQuery", "3.7.1")]),
        ({}, (), "<link href=/wp-content/a.css>", [("WordPress", None)]),
        ({}, (), "<a href=//other.test/wp-content/a.pdf>", []),
        ({}, (), "<title>Grafana</title>", [("Grafana", None)]),
    ],
)
def test_technologies_are_detected_from_headers_cookies_and_markup(
    headers: dict[str, str], cookies: tuple[str, ...], markup: str, expected: list[tuple[str, str | None]]
) -> None:
    sample = WebResponse(
        parse_url("http://a.test/"), 200, headers, cookies, f"<html>{markup}".encode(), False, 1, None
    )

    found = {name: version or None for name, version in sorted(recognize(sample), key=lambda e: bool(e[1]))}

    assert sorted(found.items()) == expected


@pytest.mark.parametrize("version", [3, 4, 5])
@pytest.mark.parametrize("has_password", [False, True])
async def test_glances_is_found_under_each_version_of_its_api(version: int, has_password: bool) -> None:
    def respond(request: Request) -> Reply:
        if request.target == "/":
            return page("<title>Glances</title>")
        if request.target != f"/api/{version}/system":
            return page("gone", status=404)
        if has_password:
            return Reply(b'{"detail": "Not authenticated"}', status=401)
        return Reply(
            b'{"os_name": "Linux", "hr_name": "Debian"}', headers={"Content-Type": "application/json"}
        )

    async with serve_http(respond) as server:
        findings, _ = await check(server)

    assert ("glances-no-auth" in {each.check for each in findings}) is not has_password
