"""What robots.txt keeps a scan from, and what the scan reads nevertheless."""

from pathlib import Path

import pytest

from runlane.scanning.probes import webcheck
from runlane.scanning.probes.robots import RobotsPolicy, parse_lines, select_rules
from runlane.scanning.tools.urls import parse_url
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import run_job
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
