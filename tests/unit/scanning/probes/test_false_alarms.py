"""Correct sites that resemble weak ones, and the weak sites that they resemble."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from runlane.scanning.probes import netcheck, webcheck
from runlane.scanning.tools.checks import builtin_checks
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http
from tests.support.servers.certificates import nginx_certificate
from tests.support.servers.nginx import run_nginx
from tests.support.tcp import serve_tcp

MISSING = page("Not found", status=404)
CONFIG, DATABASE = ("exposed-config", "/config.json"), ("database-password-in-page", "/")
ADMIN, TOKEN = ("admin-page-no-auth", "/"), ("token-in-page", "/")
CLOUD, KEY_ID = ("cloud-key-in-page", "/"), "AKIA" + "KT7VQ2LM" * 2


async def is_reported(check: str, respond: Callable[[Request], Reply]) -> bool:
    async with serve_http(respond) as server:
        target = {"host": "127.0.0.1", "port": server.port, "tls": False}
        findings, _ = await run_job(webcheck.run_job, target, only=[check])
    return bool(findings)


@pytest.mark.parametrize(
    ("check", "path", "body", "is_weak"),
    [
        (*CONFIG, '{"links": {"forgotPassword": "https://login.idp.test/reset"}}', False),
        (*CONFIG, '{"routes": {"password": "/account/password", "resetPassword": "reset"}}', False),
        (*CONFIG, '{"password": "Password", "secret": "YOUR_SECRET", "db_password": "changeme"}', False),
        (*CONFIG, '{"password": "form.login.password", "secretKey": "%SECRET%"}', False),
        (*CONFIG, "password: process.env.DB_PASSWORD\nprivate_key: ./keys/site.pem\n", False),
        (*CONFIG, '{"forgotPassword": "https://idp.test/r", "dbPassword": "kT9vq2Lm"}', True),
        (*CONFIG, '{"secret": "https://app:kT9vq2Lm@vault.corp.test/"}', True),
        (*CONFIG, '{"secret": "/kT9vq2LmZ+0a"}', True),
        (*CONFIG, "POSTGRES_PASSWORD: postgres\n", True),
        *(
            (*CONFIG, f'{{"password":"{label}"}}', False)
            for label in ("Mot-de-passe", "Wachtwoord", "Пароль", "パスワード", r"L\u00f6senord")
        ),
        *((*CONFIG, f'{{"password":"{value}"}}', True) for value in ("Sunshine", "Grüße2024")),
        (*DATABASE, "postgres://app:correcthorse@db.corp.test/a", True),
        (*DATABASE, "mongodb+srv://app:Tr*ub~dor@db.corp.test/a", True),
        (
            *DATABASE,
            "mysql://a:password@db/a mysql://a:DB_PASS@db/a mysql://a:$PW@db mysql://%s:%s@db",
            False,
        ),
        (*DATABASE, "<code>postgresql://app:password123@localhost/app</code>", False),
        (*DATABASE, "mysql://app:kT9vq2Lm@db.example.com/a redis://:kT9vq2Lm@127.0.0.1:6379", False),
        (*DATABASE, "mongodb://app:secret1@cluster0.corp.test amqp://a:kT9vq2Lm@host:5672", False),
        (*DATABASE, "mysql://a:pass1@localhost/a, mysql://app:kT9vq2Lm@db.corp.test/a", True),
        (*DATABASE, r'{"db": "postgres:\/\/app:kT9vq2Lm@db.corp.test\/a"}', True),
        (*DATABASE, "rediss://shop-prod:kT9vq2Lm@db.corp.test", True),
        (*DATABASE, "postgresql+asyncpg://shop.app:kT9vq2Lm@db.corp.test", True),
        ("private-key-in-page", "/", r"BEGIN RSA PRIVATE KEY-----\r\n" + "kT9vq2Lm" * 8, True),
        (*CLOUD, f'<img src="/a?Expires=1&amp;AWSAccessKeyId={KEY_ID}">', False),
        (*CLOUD, f'<script>connect("AWSAccessKeyId={KEY_ID};")</script>', True),
        (*TOKEN, f"ghp_{'0' * 36} xoxb-1234567890-1234567890-abcdefghijklmnop", False),
        (*TOKEN, "ghp_YOUR_PERSONAL_ACCESS_TOKEN, xoxb-1234-5678-your-bot-token-here", False),
        (*TOKEN, '<div class="sk-proj-card-header-title-wrapper">', False),
        (*TOKEN, "glpat-" + "kT9vq2Lm" * 3, True),
        (*ADMIN, "<title>Acme Status</title><button>Subscribe</button><table>", False),
        (*ADMIN, "<title>Product Manager - Jobs</title><form>", False),
        (*ADMIN, "<title>Dashboard design tips</title><form>", False),
        (*ADMIN, '<title>Business Administration</title><meta property="og:type"><table>', False),
        (*ADMIN, "<title>Queue Dashboard - prod</title><table>", True),
        ("directory-listing", "/", '<title>Acme - /</title><a href="/">Home</a>', False),
        ("docker-no-auth", "/version", '<h1>API</h1><pre>{"ApiVersion": 1, "KernelVersion": 2}', False),
        ("kubelet-no-auth", "/pods", '<!doctype html><pre>{"kind": "PodList"}', False),
        ("metrics-exposed", "/metrics", "<!-- docs --><html><pre>\n# TYPE up gauge\n", False),
        ("werkzeug-debugger", "/", "<title>Blog</title>Turn off EVALEX", False),
        ("spring-actuator", "/env", '{"activeProfiles": ["prod"]}', False),
        ("spark-no-auth", "/", "<title>Apache Spark Jobs in Berlin</title>", False),
        (
            "installer-exposed",
            "/",
            '<title>Matomo hosting and Installation</title><a name="adminlogin">',
            False,
        ),
        ("jenkins-script-no-auth", "/script", "<pre>println(Jenkins.instance.version)", False),
    ],
)
async def test_only_the_weak_page_is_reported(check: str, path: str, body: str, is_weak: bool) -> None:
    replies = {"/": page("<title>Shop</title>"), path: page(body)}

    found = await is_reported(check, lambda request: replies.get(request.target.partition("?")[0], MISSING))

    assert found is is_weak


@pytest.mark.parametrize(
    ("check", "part", "body"),
    [
        ("directory-listing", "/", '<title>Acme - {path}</title><table><a href="/">Home</a>'),
        ("api-data-no-auth", "/api/", '[{"email": "help@shop.test"}]'),
        ("exposed-config", ".json", '{"secret": "kT9vq2Lm"}'),
        ("exposed-env", "/.", "status=blocked"),
        ("exposed-git", "/.git/", "0" * 40),
    ],
)
async def test_catch_all_for_part_of_a_site_is_not_reported(check: str, part: str, body: str) -> None:
    def respond(request: Request) -> Reply:
        return page(body.replace("{path}", request.target)) if part in request.target else MISSING

    assert not await is_reported(check, respond)


def test_guesses_have_the_verdict_possible() -> None:
    assert builtin_checks()["admin-page-no-auth"].finding("", None, host="a.test")["verdict"] == "possible"


@pytest.mark.parametrize(
    ("plain", "is_reported"),
    [
        ("200", False),
        ("301 https://app.test/", False),
        ("301 https://app.test:PORT/", True),
        ("400", True),
        ("404", True),
    ],
)
async def test_default_certificate_on_a_plain_port_is_not_reported(
    tmp_path: Path, plain: str, is_reported: bool
) -> None:
    ports = {True: free_port(), False: free_port()}

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65_536):
            writer.write(data)
        writer.close()

    async def route(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        first = await reader.read(1)
        upstream = await asyncio.open_connection("127.0.0.1", ports[first == b"\x16"])
        upstream[1].write(first)
        with closing(upstream[1]):
            await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))

    async with serve_tcp(route) as port:
        config = (
            f"server {{ listen 127.0.0.1:{ports[True]} ssl; {nginx_certificate(tmp_path, 'default.test')} }}"
            f"server {{ listen 127.0.0.1:{ports[False]}; return {plain.replace('PORT', str(port))}; }}"
        )
        with run_nginx(tmp_path, config):
            target = {"host": "app.test", "address": "127.0.0.1", "port": port, "service": "http"}
            findings, _ = await run_job(netcheck.run_job, target, only=["tls-name-mismatch"])

    assert bool(findings) is is_reported
