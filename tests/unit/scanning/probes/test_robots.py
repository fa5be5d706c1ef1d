"""What robots.txt keeps a scan from, and what the scan reads nevertheless."""

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from benchmarks.scan.hosts import CACHE
from runlane.scanning.probes import webcheck
from runlane.scanning.probes.robots import RobotsPolicy, parse_lines, select_rules
from runlane.scanning.tools.urls import parse_url
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import run_job
from tests.support.servers.daemons import require_program, run_daemon
from tests.support.servers.nginx import run_nginx, write_files

SCRIPTED = {"/api/db/migrate", "/api/mail/send/", "/api/reindex.json"}
LINKED = {"/api/cron.php", "/api/rebuild"}
INDIRECT = {"/api/mapped.php", "/api/redirected"}
HARMLESS = {"/about", "/team.php", "/api/docs/", "/api/guide.html", "/api/export.sql"}
FILES = {
    "index.html": "<title>Shop</title><script src=/api/app.js></script><a href=/old>"
    + "".join(f'<a href="{path}">' for path in LINKED | HARMLESS),
    "api/app.js": 'import("./pay.js");' + "".join(f'b.onclick=()=>fetch("{path}");' for path in SCRIPTED),
    "api/pay.js": f'pay("sk_live_{"kT9vq2Lm" * 3}")',
    "api/.env": "DB_PASSWORD=Wq7rT2xk91\n",
    "sitemap.xml": "<urlset><loc>/api/mapped.php</loc></urlset>",
}


@pytest.mark.parametrize(
    ("text", "target", "is_disallowed"),
    [
        ("\ufeffdisallow : /a # b", "/ab", True),
        ("Disallow:", "/a", False),
        ("Disallow: /*/run$", "/a/run/run", True),
        ("Disallow: /*/run$", "/a/running", False),
        ("Disallow: /*?", "/a/?id=1", True),
        ("Disallow: /l%c3%b6sen", "/lösen", True),
        ("Disallow: /a/\nAllow: /a/b", "/a/b", False),
        ("Allow: /\nDisallow: /a/", "/a/b", True),
        ("Disallow: /*", "/a.php", False),
        ("Disallow: /\nDisallow: /a/", "/a/b.php", True),
        ("Disallow: /shop/", "/shop/cart", False),
        ("User-agent: other\nDisallow: /a", "/a", False),
        ("User-agent: *\nUser-agent: other\nDisallow: /a", "/a", True),
        ("User-agent: *\nDisallow:\nUser-agent: other\nDisallow: /a", "/a", False),
    ],
)
def test_longest_rule_decides_about_a_link(text: str, target: str, is_disallowed: bool) -> None:
    starts = [parse_url(f"http://a.test{path}") for path in ("/", "/shop/")]
    policy = RobotsPolicy(starts, frozenset(), list(select_rules(parse_lines(text))))

    assert policy.disallows_link(parse_url(f"http://a.test{target}")) is is_disallowed


@pytest.mark.parametrize(
    ("robots", "intrusive", "withheld"),
    [
        ("200 'Disallow: /api/'", False, SCRIPTED | LINKED | INDIRECT),
        ("301 /static/robots.txt", False, SCRIPTED | LINKED | INDIRECT),
        ("200 'Disallow: /'", False, SCRIPTED),
        ("200 'Disallow: /api/'", True, set()),
        ("500", False, set()),
    ],
)
async def test_log_shows_no_disallowed_action_but_all_else(
    tmp_path: Path, robots: str, intrusive: bool, withheld: set[str]
) -> None:
    port = free_port()
    origin = f"http://shop.test:{port}"
    write_files(tmp_path / "www", FILES | {"static/robots.txt": "Disallow: /api/"})
    rules = f"location = /robots.txt {{ return {robots}; }} location = /old {{ return 302 /api/redirected; }}"
    target = {"host": "shop.test", "address": "127.0.0.1", "port": port, "tls": False}
    target["known_findings"] = [f"stack-trace {origin}/api/known"]
    with run_nginx(tmp_path, f"server {{ listen 127.0.0.1:{port}; root www; {rules} }}") as nginx:
        records, _ = await run_job(
            webcheck.run_job,
            target,
            only=["exposed-env", "token-in-page", "stack-trace", "directory-listing"],
            report_urls=True,
            intrusive=intrusive,
        )
        requested = {line.split()[2] for line in nginx.requests()}

    assert (SCRIPTED | LINKED | INDIRECT | HARMLESS | {"/api/known"}) - requested == withheld
    listed = {each["url"] for each in records if "check" not in each and each["status"] is None}
    assert listed == {origin + path for path in withheld}
    assert {each["check"] for each in records if "check" in each} == {"exposed-env", "token-in-page"}


ACTIONS = (
    "rebuild",
    "flip",
    "sync",
    "export.csv",
    "deploy",
    "deploy/now",
    "jobs",
    "mail",
    "seed",
    "cron.php",
)
RULES = "/rebuild /flip/ /Sync$ /export.csv /deploy/now/ /jobs/*/run /mail/?to= /seed* /cron.php /linked.sql"
WITH_ACTIONS = {
    "index.html": "<title>Shop</title><a href=/more.html><img src=/sync/icon.png>",
    "more.html": "<a href=/linked.sql>",
    "linked.sql": "CREATE TABLE a (b int);\n",
    **dict.fromkeys(("rebuild/.env", "flip/.env", "deploy/.env"), FILES["api/.env"]),
}
DONE = "<title>Done</title><a href=?page=2><a href=../><a href=./>"
EXPRESS = """
const express = require(process.argv[1]), [port, page, ...actions] = process.argv.slice(2), app = express();
app.use((q, _, next) => { require("fs").appendFileSync("access.log", `- ${q.method} ${q.url}\\n`); next() });
app.all(actions.map(each => "/" + each), (_, response) => response.send(page));
app.use(express.static("www", {dotfiles: "allow"})).listen(port, "127.0.0.1");
"""
FLASK = """
import flask, sys
app, log = flask.Flask("shop", "", "www"), open("access.log", "w", buffering=1)
app.before_request(lambda: print("-", flask.request.method, flask.request.path, file=log))
app.add_url_rule("/", "index", lambda: app.send_static_file("index.html"))
for each in sys.argv[3:]:
    app.add_url_rule(f"/{each}/", each, lambda: sys.argv[2], strict_slashes=False)
app.run(port=int(sys.argv[1]))
"""


def serve_nginx(folder: Path, port: int) -> AbstractContextManager[object]:
    actions = f"location ~* ^/({'|'.join(ACTIONS)})/?$ {{ default_type text/html; return 200 '{DONE}'; }}"
    return run_nginx(folder, f"server {{ listen 127.0.0.1:{port}; root www; {actions} }}")


def serve_express(folder: Path, port: int) -> AbstractContextManager[object]:
    if not (module := CACHE / "express/node_modules/express").exists():
        pytest.skip("Express is not installed.")
    argv = [require_program("node"), "-e", EXPRESS, str(module), str(port), DONE, *ACTIONS]
    return run_daemon(argv, folder, ("127.0.0.1", port))


def serve_flask(folder: Path, port: int) -> AbstractContextManager[object]:
    argv = [require_program(str(CACHE / "python/bin/python")), "-c", FLASK, str(port), DONE, *ACTIONS]
    return run_daemon(argv, folder, ("127.0.0.1", port))


@pytest.mark.parametrize(
    "serve",
    [serve_nginx, *(pytest.param(each, marks=pytest.mark.slow) for each in (serve_express, serve_flask))],
)
@pytest.mark.parametrize("directive", ["Disallow", "Allow"])
async def test_rule_causes_no_request_but_one_for_a_directory(
    tmp_path: Path, serve: Callable[[Path, int], AbstractContextManager[object]], directive: str
) -> None:
    port = free_port()
    robots = "".join(f"{directive}: {rule}\n" for rule in RULES.split())
    write_files(tmp_path / "www", WITH_ACTIONS | {"robots.txt": robots})
    target = {"host": "shop.test", "address": "127.0.0.1", "port": port, "tls": False}
    by_change = {"only": ["exposed-env", "exposed-sql-dump"]}
    with serve(tmp_path, port):
        for scans, extra in enumerate(({}, {}, by_change), 1):
            records, _ = await run_job(webcheck.run_job, target | extra)
            critical = [each for each in records if each["severity"] == "critical"]
            target["known_findings"] = [f"{each['check']} {each['url']}" for each in critical]
            log = (line.split() for line in (tmp_path / "access.log").read_text().splitlines())
            pressed = Counter(
                f"{method} {path}"
                for _, method, path, *_ in log
                if path.partition("?")[0].strip("/").lower() in ACTIONS
            )

            assert pressed == {"GET /flip/": scans, "GET /deploy/now/": scans}
            paths = {parse_url(str(each["url"])).path for each in critical}
            assert paths == {"/rebuild/.env", "/flip/.env", "/deploy/.env", "/linked.sql"}


@pytest.mark.parametrize(
    ("rule", "requests"),
    [("/old", 5), ("/old/", 7), ("/old/a.html", 5), ("/old/*/run", 5), ("/old.php", 0), ("/old?page=", 0)],
)
async def test_obsolete_rule_costs_few_requests(tmp_path: Path, rule: str, requests: int) -> None:
    port = free_port()
    write_files(tmp_path / "www", {"index.html": "<title>Shop</title>", "robots.txt": f"Disallow: {rule}"})
    target = {"host": "shop.test", "address": "127.0.0.1", "port": port, "tls": False}
    with run_nginx(tmp_path, f"server {{ listen 127.0.0.1:{port}; root www; }}") as nginx:
        await run_job(webcheck.run_job, target)

        assert sum(" /old" in line for line in nginx.requests()) == requests


async def test_each_request_below_a_rule_can_be_the_only_sign_of_a_leak(tmp_path: Path) -> None:
    port = free_port()
    leaks = {
        "one/.env": FILES["api/.env"],
        "two/.git/HEAD": "ref: refs/heads/main\n",
        "three/.hg/requires": "revlogv1\n",
        "four/.svn/wc.db": "SQLite format 3\0",
        "five/backup.sql": WITH_ACTIONS["linked.sql"],
    }
    robots = "".join(f"Disallow: /{path.partition('/')[0]}\n" for path in leaks)
    fronts = {"index.html": "<title>Shop</title>", "five/index.html": "<title>Former shop</title>"}
    write_files(tmp_path / "www", leaks | fronts | {"robots.txt": robots})
    target = {"host": "shop.test", "address": "127.0.0.1", "port": port, "tls": False}
    with run_nginx(tmp_path, f"server {{ listen 127.0.0.1:{port}; root www; }}"):
        records, _ = await run_job(webcheck.run_job, target)

    assert {parse_url(str(each["url"])).path[1:] for each in records} >= leaks.keys()


async def test_server_error_does_not_erase_the_note_on_withheld_urls(tmp_path: Path) -> None:
    port = free_port()
    write_files(
        tmp_path / "www", {"index.html": "<a href=/broken>", "robots.txt": "Disallow: /api/customers"}
    )
    target = {"host": "shop.test", "address": "127.0.0.1", "port": port, "tls": False}
    with run_nginx(
        tmp_path, f"server {{ listen 127.0.0.1:{port}; root www; location /broken {{ return 500; }} }}"
    ):
        _, result = await run_job(webcheck.run_job, target, report_urls=True)

    assert str(result.error).endswith("HTTP 500. URLs that were not requested: 1, such as /api/customers")
