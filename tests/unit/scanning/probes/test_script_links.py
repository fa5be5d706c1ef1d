"""The reading of applications: the files that their scripts name, and the checks of content at any path."""

import json
import mimetypes
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from runlane.scanning.probes import script_links, webcheck, webcrawl
from runlane.scanning.probes.job import Omissions, ProbeResult
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.build_hashes import mask_build_hash
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.urls import parse_url
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http

KEY, OTHER_KEY = ("sk_live_" + each * 3 for each in ("kT9vq2Lm", "Zx7Rb3Nw"))
SHELL = "<title>Portal</title><script type=module src=/assets/main.js></script>"
CUSTOMERS = json.dumps({"daten": [{"post": f"{name}@mail.example"} for name in "ab"]})
SOURCE_MAP = json.dumps({"mappings": "", "sourcesContent": [f'pay("{KEY}")']})
ADVICE = ("missing-security-headers", "exposed-source-map")


def read(source: str, omissions: Omissions | None = None) -> set[str]:
    url, document = parse_url("http://a.test/app/static/js/main.js"), parse_url("http://a.test/app/")
    response = WebResponse(url, 200, {"content-type": "text/javascript"}, (), source.encode(), False, 1, None)
    reader = script_links.ScriptReader(Omissions() if omissions is None else omissions)
    return {found.path for found, _ in reader.read(response, document)}


def serve_files(files: Mapping[str, str | Reply]) -> Callable[[Request], Reply]:
    """Serve a single-page application, which answers a missing path with its front page."""

    def respond(request: Request) -> Reply:
        found = files.get(request.target, page(SHELL))
        kind = mimetypes.guess_type(request.target)[0] or "application/json"
        return Reply(found.encode(), headers={"Content-Type": kind}) if isinstance(found, str) else found

    return respond


async def check(
    respond: Callable[[Request], Reply], known: str = "", **options: Any
) -> tuple[list[str], ProbeResult]:
    """Return the findings other than advice as `CHECK PATH`, and the result."""
    async with serve_http(respond) as server:
        origin = f"http://app.corp.test:{server.port}"
        target = {"host": "app.corp.test", "address": server.host, "port": server.port, "tls": False}
        target["known_findings"] = [known.replace(" /", f" {origin}/")] if known else []
        records, done = await run_job(webcheck.run_job, target, **options)
    found = (f"{each['check']} {str(each['url']).removeprefix(origin)}" for each in records)
    return sorted(each for each in found if not each.startswith(ADVICE)), done


@pytest.mark.parametrize(
    ("source", "path"),
    [
        ("import(`./Admin-d4E5.js`)", "/app/static/js/Admin-d4E5.js"),
        ('import{a}from"../lib/b.mjs"', "/app/static/lib/b.mjs"),
        ('m.f=["static/js/a.js"]', "/app/static/js/a.js"),
        ("fetch('daten/preise.json?v=2')", "/app/daten/preise.json"),
        ("fetch(`${base}/config.yaml`)", "/config.yaml"),
        ("//# sourceMappingURL=main.js.map\n", "/app/static/js/main.js.map"),
        ('n.u=e=>"static/js/"+e+"."+{7:"ab",9:"cd"}[e]+".chunk.js",n.g=1', "/app/static/js/9.cd.chunk.js"),
        ('n.u=e=>({7:"admin"}[e]||e)+"."+{7:"ab",9:"cd"}[e]+".js"', "/app/static/js/admin.ab.js"),
        ('n.u=e=>"static/js/"+(e===7?"admin":e)+"."+{7:"ab"}[e]+".js"', "/app/static/js/admin.ab.js"),
        ('n.u=function(e){return(7===e?"admin":e)+".js"};n.e(7)', "/app/static/js/admin.js"),
        ('n.u=e=>`${e}.${{7:"ab"}[e]}.js`', "/app/static/js/7.ab.js"),
        (
            'r.u = (id) => {\n// A name\nreturn "" + id + ".js";};r.e(/*! a */ "src_a")',
            "/app/static/js/src_a.js",
        ),
        ('n.u=e=>"parts/"+e+".js",n.p="/cdn/x/";n.e(7)', "/cdn/x/parts/7.js"),
        ('n.u=e=>e+".js",n.p="/overridden/";n.e(7)', "/app/static/js/7.js"),
        ('fetch("/api/v1/kunden")', "/api/v1/kunden"),
        ('a=create({baseURL:"/rest/v2/"});a.get("/kunden")', "/rest/v2/kunden"),
        ('const b="/api";fetch(`${b}/kunden?limit=5`)', "/api/kunden"),
    ],
)
def test_url_is_read_from_a_script(source: str, path: str) -> None:
    assert path in read(source)


@pytest.mark.parametrize(
    ("source", "is_computed"),
    [
        ("fetch(u,o)", True),
        ("fetch(`/api/${a}`)", True),
        ('fetch("/api/"+a)', True),
        ("x.open(c.method,u)", True),
        ('fetch("/api/a");fetch(link.href,o)', False),
    ],
)
async def test_computed_url_is_a_limit_and_no_gap(source: str, is_computed: bool) -> None:
    async with serve_http(serve_files({"/": page(f"<script>{source}</script>")})) as web:
        target = {"host": web.host, "port": web.port, "tls": False}
        _, done = await run_job(webcrawl.run_job, target)

    assert ("computed_urls" in done.coverage) is is_computed
    assert done.reason is not JobReason.INCOMPLETE


def test_reference_limit_is_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_links, "MAX_REFERENCES", 2)

    assert len(read('"/a.js","/b.js","/c.js"', omissions := Omissions())) == 2
    assert omissions


async def test_each_secret_is_one_finding_however_deep_its_script() -> None:
    files = {f"/assets/{name}.js": f'import("./{name}a.js")' for name in ("main", "maina", "mainaa")}
    files["/assets/mainaaa.js"] = 'import("./Reset-1.js");import("./b.js")'
    files["/assets/Reset-1.js"] = f'a={{secretKey:"{KEY}"}}\n//# sourceMappingURL=Reset-1.js.map'
    files["/assets/Reset-1.js.map"] = SOURCE_MAP
    files["/assets/b.js"] = f'pay("{KEY}");pay("{OTHER_KEY}")'

    found, done = await check(serve_files(files))

    assert (found, done.reason) == ([f"token-in-page /assets/{name}.js" for name in ("Reset-1", "b")], None)


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        ("/api/v1/kunden", CUSTOMERS, "api-data-no-auth"),
        ("/api/v1/filialen", CUSTOMERS.replace("mail.example", "corp.test"), None),
        ("/api/v1/users", '[{"email": "a@corp.test"}]', "api-data-no-auth"),
        ("/daten/laufzeit.json", '{"smtp": {"password": "Wq7rT2xk91"}}', "secret-in-script"),
        ("/daten/de.json", '{"password": "Passwort", "weakPassword": "Schwach"}', None),
        ("/assets/a.js", 'c={password:"_password_1x2y3_12"}', None),
        ("/daten/app-config.json", f'{{"password": "Wq7rT2xk91", "key": "{KEY}"}}', "exposed-config"),
        ("/config.json", f'{{"password": "Wq7rT2xk91", "key": "{KEY}"}}', "exposed-config"),
        ("/assets/main.js.map", SOURCE_MAP, "token-in-page"),
    ],
)
async def test_content_is_checked_at_any_path(path: str, body: str, expected: str | None) -> None:
    found, _ = await check(serve_files({"/assets/main.js": f'load("{path}")', path: body}))

    assert found == ([f"{expected} {path}"] if expected else [])


DUMP = "-- MariaDB dump 10.19\n--\nCREATE TABLE `kunden` (\n  `id` int\n);\n"
ENV = "# Shop\nAPP_NAME=shop\nDB_PASSWORD=Wq7rT2xk91\n"
SIGNED = [
    ("exposed-sql-dump", DUMP),
    ("exposed-sql-dump", f"/*M!999999\\- enable the sandbox mode */\n{DUMP}"),
    ("exposed-sql-dump", "PRAGMA foreign_keys=OFF;\nCREATE TABLE a (b);\n"),
    ("exposed-sqlite", "SQLite format 3\0\x10"),
    ("exposed-private-key", f"-----BEGIN PRIVATE KEY-----\n{'kT9vq2Lm' * 8}\n"),
    ("exposed-env-copy", ENV),
    ("exposed-terraform-state", '{\n  "version": 4,\n  "terraform_version": "1.9.0"\n}'),
    ("exposed-htpasswd", "eva:$apr1$invented$0123456789abcdefghijkl\n"),
]


@pytest.mark.parametrize(("expected", "body"), SIGNED)
async def test_file_is_known_by_its_start_and_a_quotation_is_not(expected: str, body: str) -> None:
    front = page("<title>Shop</title><a href=/export.txt><a href=/hilfe.md>")
    files = {"/export.txt": body, "/hilfe.md": f"# Backups\n\nOne begins so:\n\n{body}"}

    found, _ = await check(serve_files({**files, "/": front}), only=[expected])

    assert found == [f"{expected} /export.txt"]


async def test_settings_are_one_finding_and_none_without_a_secret() -> None:
    files = {"/.env": ENV, "/build.txt": "VERSION=1.2.30\n", "/.env.example": "DB_PASSWORD=changeme\n"}
    front = page("<title>Shop</title>" + "".join(f"<a href={path}>" for path in files))

    found, _ = await check(serve_files({**files, "/": front}), only=["exposed-env", "exposed-env-copy"])

    assert found == ["exposed-env /.env"]


FATAL = "\nFatal error: Uncaught Exception: a in /www/a.php:3\n#0 {main}\n  thrown in /www/a.php on line 3\n"


@pytest.mark.parametrize(("end", "expected"), [("", ["error-in-page /"]), ("</pre></html>\n", [])])
async def test_error_counts_in_a_working_page_only_if_it_ends_it(end: str, expected: list[str]) -> None:
    found, _ = await check(serve_files({"/": page(f"<html><pre>{FATAL}{end}")}), only=["error-in-page"])

    assert found == expected


@pytest.mark.parametrize(
    ("fields", "gap"),
    [
        ("q sort", None),
        ("q text", "URLs that were not requested: 1, such as /suche?text=1"),
        ("q query search keyword term tag", "reflected-markup tested only 5 parameters of a page"),
    ],
)
async def test_untested_fields_of_a_form_are_a_gap(fields: str, gap: str | None) -> None:
    form = page("<form action=/suche>" + "".join(f"<input name={name}>" for name in fields.split()))
    pages = {"/": form, "/suche": page("<title>Suche</title>")}

    _, done = await check(
        lambda request: pages.get(request.target.partition("?")[0], page("", status=404)),
        only=["reflected-markup"],
    )

    assert gap in str(done.error) if gap else done.error is None


@pytest.mark.parametrize(
    ("path", "reply", "expected"),
    [
        ("/actuator", '{"_links":{"heapdump":{"href":"/actuator/heapdump"}}}', ["spring-actuator"]),
        ("/actuator", '{"_links":{"health":{"href":"/actuator/health"}}}', []),
        (
            "/phpmyadmin/",
            page('<title>db | phpMyAdmin</title><div id="pma_navigation">'),
            ["database-console-no-auth"],
        ),
        (
            "/phpmyadmin/",
            page('<title>phpMyAdmin</title><input name="pma_username">'),
            ["database-login-exposed"],
        ),
        ("/konto", page("", {"Set-Cookie": "PHPSESSID=deleted; expires=Thu, 01-Jan-1970 00:00:01 GMT"}), []),
        ("/konto", page("", {"Set-Cookie": "PHPSESSID=a; Max-Age=-1"}), []),
        (
            "/konto",
            page("", {"Set-Cookie": "PHPSESSID=a; expires=Thu, 01 Jan 2099 00:00:01 GMT"}),
            ["session-cookie-flags"],
        ),
    ],
)
async def test_marker_is_judged_in_its_context(path: str, reply: str | Reply, expected: list[str]) -> None:
    files = {"/": page("<title>Shop</title><a href=/konto><a href=/actuator>"), path: reply}
    requested = []

    def respond(request: Request) -> Reply:
        requested.append(request.target)
        return serve_files(files)(request)

    found, _ = await check(respond)

    assert found == [f"{each} {path}" for each in expected]
    assert "/actuator/heapdump" not in requested


def answer_like_clickhouse(request: Request) -> Reply:
    if "query=" in request.target:
        return Reply(b'{"name":"system"}\n')
    return Reply(f"There is no handle {request.target.upper()} in clickhouse".encode(), 404)


def repeat_path(request: Request) -> Reply:
    return page(f"<title>{request.target.replace('/', ' ').title()} | Shop</title><form>")


def serve_env_everywhere(request: Request) -> Reply:
    return Reply(b"DB=a") if request.target.endswith("/.env") else page("<a href=/a/><a href=/b/c/>")


@pytest.mark.parametrize(
    ("respond", "expected"),
    [
        (answer_like_clickhouse, ["clickhouse-no-auth"]),
        (repeat_path, []),
        (serve_env_everywhere, ["exposed-env"]),
    ],
)
async def test_guessed_path_counts_only_if_a_random_one_differs(
    respond: Callable[[Request], Reply], expected: list[str]
) -> None:
    found, _ = await check(respond, only=["clickhouse-no-auth", "admin-page-no-auth", "exposed-env"])

    assert [each.split()[0] for each in found] == expected


@pytest.mark.parametrize(
    ("finding", "reply", "is_fixed"),
    [
        ("api-data-no-auth /api/kunden", Reply(status=401), True),
        ("api-data-no-auth /api/kunden", Reply(status=404), True),
        ("api-data-no-auth /api/kunden", '{"daten": [{"id": 1}]}', True),
        ("api-data-no-auth /api/kunden", Reply(status=503), False),
        ("api-data-no-auth /api/kunden", page("<title>One moment</title>"), False),
        ("token-in-page /assets/a.js", page(SHELL), True),
        ("token-in-page /assets/a.js", "pay(key)", True),
        ("token-in-page /assets/a.js", Reply(status=502), False),
        ("secret-in-script /daten/a.json", '{"smtp": 1}', True),
        ("exposed-sql-dump /alt/kunden.sql", Reply(status=404), True),
    ],
)
async def test_finding_at_a_crawled_path_passes_only_if_fixed(
    finding: str, reply: str | Reply, is_fixed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.scanning.probes.web.RETRY_DELAY_S", 0)
    check_id, path = finding.split()

    found, done = await check(serve_files({"/assets/main.js": "", path: reply}), finding, only=[check_id])

    assert (found, done.coverage["checks"]) == ([], [check_id])
    assert ("inconclusive" not in done.coverage) is is_fixed


async def test_finding_at_a_crawled_path_is_seen_again_without_its_link() -> None:
    finding = "api-data-no-auth /api/kunden"

    found, _ = await check(serve_files({"/api/kunden": CUSTOMERS}), finding, only=finding.split()[:1])

    assert found == [finding]


@pytest.mark.parametrize(("name", "is_fixed"), [("Pay-BQvQTKur", False), ("Mail-BQvQTKur", True)])
async def test_new_build_with_the_same_key_is_no_fix(name: str, is_fixed: bool) -> None:
    files = {"/assets/main.js": f'import("./{name}.js")', f"/assets/{name}.js": KEY}

    known = "token-in-page /assets/Pay-2UYvqkDm.js"

    [found], done = await check(serve_files(files), known, only=["token-in-page"])

    assert "inconclusive" not in done.coverage
    assert (mask_build_hash(found) != mask_build_hash(known)) is is_fixed


WRITES = (
    'fetch("/api/x",{headers:{"Content-Type":"a"},body:JSON.stringify({a:f(1)}),method:"POST"})',
    "fetch('/api/x?now=1', {\n  method: 'put'\n})",
    'fetch("/x?a=1",{"method":a?"POST":"DELETE"})',
    'fetch("".concat(b,"/api/x"),{method:"PATCH"})',
    'fetch("/api/x/"+f(a),{method:"DELETE"})',
    'x.open("POST","/api/x")',
    '$.ajax({type:"POST",url:"/api/x",success:function(){g("get")}})',
    'axios({url:"/api/x",data:{},method:"post"})',
    "a.post(`${base}/api/x`)",
    'a["delete"](base + "/api/x")',
    '$.post( "/x.json")',
    'postJSON("/api/x")',
    'navigator.sendBeacon("/api/x")',
    'const SEND = "/api/x"; function f() { fetch(SEND, {method: "POST"}) }',
    'const u={send:"/api/x"};a.post(`${u.send}/now`)',
    '{"paths":{"/api/x":{"post":{}},"/b":{"get":{}}}}',
)


@pytest.mark.parametrize("source", WRITES)
def test_path_for_another_method_is_left_out_but_its_neighbors_are_not(source: str) -> None:
    assert read(f'function a(){{load("/api/a");{source};load("/api/b")}}') == {"/api/a", "/api/b"}


@pytest.mark.parametrize(
    "source",
    [
        'a.post("/api/x");useQuery(["/api/x"])',
        'a.post("/api/y").then(()=>fetch("/api/x"))',
        '$.post("/api/y",function(){load("/api/x")})',
        '$.ajax({url:"/api/x",success(){send({type:"POST"})}})',
        'a.get("/api/x",{type:"post"})',
        'x.open("GET","/api/x")',
        'const URL="/api/x";a.post(URL);fetch(URL)',
        'make({list:{url:"/api/x"},add:{url:"/api/y",method:"POST"}})',
        '{"/api/x":{"post":{},"get":{}}}',
    ],
)
def test_path_that_may_be_read_is_kept(source: str) -> None:
    assert "/api/x" in read(source)


def test_bracket_limit_is_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.scanning.probes.script_methods.MAX_BRACKETS", 1)

    assert read('load("/api/a");load("/api/b")', omissions := Omissions()) == {"/api/a"}
    assert omissions


def test_end_of_a_name_is_not_taken_for_a_file() -> None:
    runtime = 'n.u=t=>{if(t==="chart")return"js/"+t+".d6fe3d02.js";if(t===7)return"js/"+t+".ab.js"};n.e(7);'

    found = read(runtime + 'load(`${a}-worker.js`,base+"/config.json")')

    assert found == {"/app/static/js/chart.d6fe3d02.js", "/app/static/js/7.ab.js", "/config.json"}


async def test_missing_files_end_only_their_own_kind_of_guess() -> None:
    names = [*(f"./l{number}.js" for number in range(300)), "./Pay-2UYvqkDm.js"]
    files = {"/assets/main.js": json.dumps(names), "/assets/Pay-2UYvqkDm.js": KEY}

    found, done = await check(serve_files(files), only=["token-in-page"])

    assert found == ["token-in-page /assets/Pay-2UYvqkDm.js"]
    assert "After 10 missing files" in str(done.error)


@pytest.mark.parametrize(
    "path", ["/program/js/app.min.js?s=1688210976", "/js/reset.js?build=a&b=c", "/bundle?v=3"]
)
async def test_script_of_a_page_is_read_whatever_its_query(path: str) -> None:
    script = Reply(KEY.encode(), headers={"Content-Type": "text/javascript"})
    files = {"/": page(f'<script src="{path}"></script>'), path: script}

    found, _ = await check(serve_files(files), only=["token-in-page"])

    assert found == [f"token-in-page {path}"]


@pytest.mark.parametrize(
    ("prefix", "reply", "is_due"),
    [
        ("/shop../", Reply(status=502), True),
        ("/shop../", Reply(status=500), False),
        ("/shop/0", Reply(status=502), True),
        ("/shop/0", b"", True),
        ("/shop/0", Reply(status=500), False),
    ],
)
async def test_site_is_due_again_after_a_lost_answer(prefix: str, reply: Reply | bytes, is_due: bool) -> None:
    pages = {"/": page("<title>Home</title><a href=/shop/>"), "/shop/": page("<title>Shop</title>")}

    def respond(request: Request) -> Any:
        return reply if request.target.startswith(prefix) else pages.get(request.target, page("", status=404))

    _, done = await check(respond, only=["exposed-env", "proxy-path-traversal"])

    assert ("interrupted" in done.coverage) is is_due


async def test_secret_in_an_earlier_version_of_a_script_is_rechecked() -> None:
    files = {"/bundle?v=3": KEY}

    found, _ = await check(serve_files(files), "token-in-page /bundle?v=3", only=["token-in-page"])

    assert found == ["token-in-page /bundle?v=3"]


@pytest.mark.parametrize(
    ("source", "checks"),
    [
        (f'secret:"{KEY}",smtpPassword:"Wq7rT2xk91"', ["secret-in-script", "token-in-page"]),
        (f'secret:"{KEY}.01"', ["token-in-page"]),
        (f'id:"AKIA{"J7NV" * 4}",secretAccessKey:"{"Wq7rT2xk91" * 4}"', ["cloud-key-in-page"]),
    ],
)
async def test_known_secret_hides_only_itself(source: str, checks: list[str]) -> None:
    only = ["cloud-key-in-page", "secret-in-script", "token-in-page"]

    found, _ = await check(serve_files({"/assets/main.js": source}), only=only)

    assert found == [f"{each} /assets/main.js" for each in checks]


@pytest.mark.parametrize("content_type", ["text/html", "application/sql"])
@pytest.mark.parametrize("paths", [("/alpha.sql", "/beta.sql"), ("/tenant-1.sql", "/tenant-2.sql")])
async def test_each_dump_is_a_finding(paths: tuple[str, str], content_type: str) -> None:
    files = dict.fromkeys(paths, Reply(DUMP.encode(), headers={"Content-Type": content_type}))
    front = page("<title>Shop</title>" + "".join(f"<a href={path}>" for path in paths))

    found, _ = await check(serve_files(files | {"/": front}), only=["exposed-sql-dump"])

    assert found == [f"exposed-sql-dump {path}" for path in files]
