"""Masking of a scanned site's cookies and tokens."""

import io
import secrets
from pathlib import Path

import orjson
import pytest

from runlane.core.outcomes import Outcome
from runlane.scanning.probes import webcheck, webcrawl, webprobe
from runlane.scanning.protocol import AttemptResult
from runlane.scanning.tools.records import parse_finding_record, parse_url_record
from runlane.scanning.tools.redaction import redact_record, redact_urls, redact_value
from runlane.scanning.tools.scan_index import open_scan_index
from runlane.scanning.worker.secret_masking import SecretMasker
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http
from tests.support.scanner.scan_samples import nuclei_result

TOKEN = "kT9vq2LmZx81Qw7Rp3"
LEAK = Reply(b"glpat-" + b"kT9vq2Lm" * 3)


@pytest.mark.parametrize(
    "template",
    [
        "http://a.test/app.js?v=2&api_key={}&lang=en",
        "/download?{}",
        "https://a.test/reset/{}?lang=en and '/hooks/T01/{}/send'",
        "/cb?x={}#access_token={}",
        "http://a.test/a.js;jsessionid={}?v=1",
        "https://{}@a.test/ and //{}@b.test",
        '</a.css?X-Amz-Signature={}>; rel="preload", <?t={}>',
        "0; url='/login?ticket={}'",
        "GET /a?b=1&amp;unknown={}, then",
    ],
)
def test_token_is_masked_and_the_rest_is_kept(template: str) -> None:
    masked = template.replace("{}", "***")

    assert redact_urls(template.replace("{}", TOKEN)) == redact_urls(masked) == masked


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("/?sid=12&pw=a&api%5Fkey=b&user[password]=c", "/?sid=***&pw=***&api%5Fkey=***&user[password]=***"),
        ("/?next=%2Fa%3Ftoken%3Db", "/?next=***"),
        ("/?next=%252Fa%253Ftoken%253Db", "/?next=***"),
        ("/service?wsdl", None),
        ("/?u=0192d3a0-0000-7000-8000-00000000000f", "/?u=***"),
        ("ftp://ana:p@ss@a.test/", "ftp://***@a.test/"),
        ("/(S(lit3py55t21z5v55vlm25s55))/a.aspx", "/(***)/a.aspx"),
        ("/a?file=../../etc/passwd&page=2&q=red+shoes&ver=6.4.2", None),
        ("/invite/0192d3a0-0000-7000-8000-00000000000f/accept", "/invite/***/accept"),
        (f"//a.test/bot12:{TOKEN}/feeds/{'3f2a9c1b' * 4}.ics", "//a.test/***/feeds/***"),
        ("/2025/10-tips-for-http2-and-ipv6/Datenschutzerklaerung/%E5%86%8D%E8%B5%B7%E5%8B%95", None),
        (f"script-src 'sha256-ab/{TOKEN}='", None),
        ("/static/main.3f2a9c1b7d4e8f60a1b2.js", None),
    ],
)
def test_short_and_encoded_credentials_are_masked(text: str, masked: str | None) -> None:
    assert redact_urls(text) == (masked or text)


@pytest.mark.parametrize(
    ("name", "value", "stored"),
    [
        (
            "set-cookie",
            "a=1; Expires=Wed, 21 Oct 2026 07:28:00 GMT; Secure, b=x,y=z; Path=/; SameSite=Lax; c=2, bare",
            "a=***; Expires=Wed, 21 Oct 2026 07:28:00 GMT; Secure, b=***; Path=/; SameSite=Lax, ***",
        ),
        ("set-cookie", 'a="x, y=1"; Path=/, b=2', "a=***; Path=/, b=***"),
        ("x-csrf-token", "abc", "***"),
        ("mcp-session-id", "7", "***"),
        ("x-custom", TOKEN, "***"),
        ("location", f"next?key={TOKEN}", "next?key=***"),
        ("access-control-allow-credentials", "true", None),
        ("server", "Apache/2.4.57 (Debian) OpenSSL/3.0.11", None),
        ("x-powered-by", "PHP/8.2.7", None),
        ("content-type", "text/html;charset=ISO-8859-1", None),
        ("www-authenticate", 'Basic realm="Staff"', None),
        ("strict-transport-security", "max-age=31536000;includeSubDomains", None),
    ],
)
def test_headers_keep_no_credential(name: str, value: str, stored: str | None) -> None:
    assert redact_value({name: value}, "headers") == {name: stored or value}


@pytest.mark.parametrize("template", ["version=1.2\nvisitor={}; Path=/", "curl -d 'x={}&y=1' http://a.test/"])
@pytest.mark.parametrize("field", ["evidence", "transcript"])
def test_token_in_an_extracted_cookie_or_request_body_is_masked(template: str, field: str) -> None:
    assert redact_value(template.format(TOKEN), field) == template.format("***")


@pytest.mark.parametrize(("body", "start"), [("'x={}&y=1'", "curl"), ("/?x={}", "# Masking")])
def test_command_stays_runnable_only_if_its_token_was_quoted(body: str, start: str) -> None:
    stored = str(redact_value(f"curl -d {body.format(TOKEN)} http://a.test/", "reproduction"))

    assert stored.startswith(start)
    assert stored.endswith(f"curl -d {body.format('***')} http://a.test/")


def test_dns_records_and_references_are_kept() -> None:
    record = orjson.dumps({"records": {"TXT": [f"v=DKIM1;p={TOKEN}"]}, "references": [f"/watch?v={TOKEN}"]})

    assert redact_record(record) == record


async def test_worker_delivers_no_token_of_a_site() -> None:
    def respond(request: Request) -> Reply:
        headers = {"Set-Cookie": f"session={TOKEN}; HttpOnly", "Link": f"</a.css?sig={TOKEN}>"}
        if request.target == "/":
            return page("", {**headers, "Location": f"/home?auth={TOKEN}"}, status=302)
        if request.target.startswith("/home"):
            return page(f"<title>{request.target}</title><script src='/app.js?api_key={TOKEN}'></script>")
        return LEAK if request.target.startswith("/app.js") else page("", status=404)

    async with serve_http(respond) as server:
        for probe in (webprobe, webcrawl, webcheck):
            target = {"host": "127.0.0.1", "port": server.port, "tls": False}
            records, _ = await run_job(probe.run_job, target, intrusive=True)
            url = f"http://a.test/?k={TOKEN}"
            result = AttemptResult(
                "job", 1, Outcome.COMPLETED, url, coverage={"inconclusive": [url]},
                records=tuple(map(orjson.dumps, records)),
            )  # fmt: skip

            assert TOKEN in repr(records)
            assert TOKEN not in repr(SecretMasker().mask_result(result))


async def test_import_keeps_no_token(tmp_path: Path) -> None:
    url, stored = f"http://ana:{TOKEN}@app.lab.test/a?k={TOKEN}", io.BytesIO()
    details = {"curl-command": f"curl -H 'Cookie: a={TOKEN}' '{url}'"}
    (tmp_path / "scan").write_bytes(orjson.dumps(nuclei_result(url) | details))

    async with open_scan_index(tmp_path / "scan", None) as index:
        index.copy_records(index.entries, stored)

    assert TOKEN.encode() not in stored.getvalue()
    assert parse_finding_record(orjson.loads(stored.getvalue())).url == "http://app.lab.test/a?k=***"


def test_rotating_token_gives_one_url_and_one_finding() -> None:
    keys = set()
    for token in (secrets.token_hex(16) for _ in range(2)):
        raw = {
            "url": f"http://a.test/a.js;jsessionid={token}?token={token}",
            "depth": 1,
            "found_in": "script",
        }
        raw |= {"check": "a", "name": "a", "severity": "low"}
        keys |= {parse(redact_value(raw)).key for parse in (parse_url_record, parse_finding_record)}

    assert len(keys) == 2


@pytest.mark.parametrize(
    ("is_linked", "script", "expected"),
    [
        (True, LEAK, (1, True)),
        (True, Reply(b"fixed"), (0, True)),
        (False, LEAK, (0, False)),
        (False, None, (0, True)),
    ],
)
async def test_masked_url_is_rechecked_with_the_current_token(
    is_linked: bool, script: Reply | None, expected: tuple[int, bool]
) -> None:
    def respond(request: Request) -> Reply:
        if request.target == "/":
            return page(
                "<title>Shop</title>" + is_linked * f"<script src='/app.js?api_key={TOKEN}'></script>"
            )
        if script and request.target.startswith("/app.js"):
            return script if TOKEN in request.target else Reply(b"// Invalid key")
        return page("", status=404)

    async with serve_http(respond) as server:
        known = [f"token-in-page http://127.0.0.1:{server.port}/app.js?api_key=***"]
        target = {"host": "127.0.0.1", "port": server.port, "tls": False, "known_findings": known}
        findings, done = await run_job(
            webcheck.run_job, target, only=["token-in-page"], max_directories=0, intrusive=True
        )

    assert (len(findings), "inconclusive" not in done.coverage) == expected


async def test_default_scan_rechecks_a_script_whose_version_is_masked() -> None:
    script = "/app.js?v=3f2a9c1b7d4e8f60"
    replies = {"/": page(f"<title>Shop</title><script src='{script}'></script>"), script: Reply(b"fixed")}
    async with serve_http(lambda request: replies.get(request.target, page("", status=404))) as server:
        known = [f"token-in-page http://127.0.0.1:{server.port}{redact_urls(script)}"]
        target = {"host": "127.0.0.1", "port": server.port, "tls": False, "known_findings": known}
        _, done = await run_job(webcheck.run_job, target, only=["token-in-page"])

    assert "inconclusive" not in done.coverage


@pytest.mark.parametrize("is_linked", [True, False])
async def test_finding_below_a_masked_directory_is_rechecked_only_with_its_token(is_linked: bool) -> None:
    front = page("<title>Shop</title>" + is_linked * f"<img src=/{TOKEN}/logo.png>")
    async with serve_http(lambda request: front if request.target == "/" else Reply(status=404)) as server:
        known = [f"exposed-env http://127.0.0.1:{server.port}/***/.env"]
        target = {"host": "127.0.0.1", "port": server.port, "tls": False, "known_findings": known}
        _, done = await run_job(webcheck.run_job, target, only=["exposed-env"])

    assert ("inconclusive" not in done.coverage) is is_linked
