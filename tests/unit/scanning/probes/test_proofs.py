"""The excerpts, commands, fixes and references of findings. Real servers' tests run the commands."""

import asyncio
import re
import subprocess
from base64 import b64encode
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import orjson
import pytest

from runlane.core.redaction.scrub import scrub_text
from runlane.scanning.probes import webcheck
from runlane.scanning.probes.excerpts import make_excerpt
from runlane.scanning.probes.proofs import Endpoint, Turn, join_command, prove_dialogue, prove_http
from runlane.scanning.probes.responses import WebRequest, WebResponse
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import render
from runlane.scanning.tools.redaction import mask_command, redact_record, redact_value
from runlane.scanning.tools.urls import parse_url
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http
from tests.support.scanner.reproduction import find_unproven
from tests.support.servers.daemons import require_program

CHECKS = builtin_checks()
MISSING = page("Not found", status=404)


def store(command: str) -> str:
    return mask_command(str(redact_value(command, "reproduction")), scrub_text)


async def scan(replies: dict[str, Reply], check: str, **options: Any) -> Any:
    """Return the only finding on a site that has its pages only under a name that does not resolve."""

    def respond(request: Request) -> Reply:
        return replies.get(request.target, MISSING) if "shop.invalid" in request.headers["host"] else MISSING

    async with serve_http(respond) as server:
        target = {"host": "shop.invalid", "address": server.host, "port": server.port, "tls": False}
        [finding], _ = await run_job(webcheck.run_job, target, only=[check], **options)
        assert "headers" in options or not await find_unproven([finding])
    return finding


def test_every_check_has_a_reference() -> None:
    assert not [
        check.id
        for check in CHECKS.values()
        if not (
            check.references and all(re.fullmatch(r"https?://[\w.-]+/\S*", url) for url in check.references)
        )
    ]


def test_every_check_has_its_own_fix_that_names_a_setting_or_command() -> None:
    uses = Counter(check.remediation for check in CHECKS.values())

    assert not [
        check.id
        for check in CHECKS.values()
        if uses[fix := check.remediation] > 1 or len(fix) < 40 or not re.search("`[^`]+`", fix)
    ], "Say what to change and where, with the setting, command or file in backticks."


def test_every_default_login_names_its_passwords() -> None:
    for check in CHECKS.values():
        if check.default_login and not check.http:
            requests = b"".join(
                render(each, {}) for each in (*check.values, *(e.send for e in check.exchanges))
            )
            assert check.passwords, check.id
            assert all(password in requests for password in check.list_passwords()), check.id


def test_every_replay_survives_masking_and_sends_the_bytes_of_the_check() -> None:
    script, expected = "socat() { command cat; }; cat() { command cat; }; sleep() { :; }\n", b""
    for check in CHECKS.values():
        if exchanges := [check.udp] if check.udp else check.tcp:
            requests = [render(each.send, {"value": render(check.values[0], {})}) for each in exchanges]
            turns = [Turn(each, b"", "^") for each in requests]
            command = prove_dialogue(check, Endpoint("a.test", "::1", 1), turns, transport="tls").reproduction
            passwords = check.list_passwords()

            assert store(command) == command
            assert not any(each.decode() in command for each in passwords)
            script += f"PASSWORD={b''.join(passwords[:1]).decode()}\n{command}\n"
            expected += b"".join(requests)

    assert subprocess.check_output(["sh", "-c", script]) == expected


def test_every_binary_protocol_has_the_command_of_a_client() -> None:
    for check in CHECKS.values():
        requests = [render(each.send, {}) for each in ([check.udp] if check.udp else check.tcp)]
        # A STOMP frame is text that ends with a NUL.
        if any(re.search(rb"[^\t\r\n -~]", each.removesuffix(b"\n\0")) for each in requests):
            endpoint, turns = Endpoint("a.test", "192.0.2.7", 1), [Turn(each, b"", "^") for each in requests]
            command = prove_dialogue(check, endpoint, turns, transport="tcp").reproduction

            assert "192.0.2.7" in command, check.id
            assert "printf" not in command, check.id
            assert store(command) == command


def test_a_client_s_command_cannot_contain_shell_syntax() -> None:
    check = replace(CHECKS["mysql-no-auth"], client="db {{endpoint}} ;id $(id) a=$PASSWORD")

    proof = prove_dialogue(check, Endpoint("a.test", "::1", 5), [Turn(b"", b"", "^")], transport="tcp")

    assert proof.reproduction.splitlines()[1] == """db '[::1]:5' ';id' '$(id)' 'a='"$PASSWORD\""""


def test_every_curl_command_survives_masking_and_lacks_the_password() -> None:
    for check in CHECKS.values():
        for path in check.http.paths if check.http else ():
            assert check.http
            url, value = parse_url(f"https://a.test{path}"), check.values[-1]
            headers, body = dict(check.http.headers), check.http.body.replace("{{value}}", value)
            if value and not body:
                headers["Authorization"] = f"Basic {b64encode(value.encode()).decode()}"
            request = WebRequest(check.http.method, url, headers, body, b"", (), url, needs_headers=True)
            response = WebResponse(url, 200, {}, (), b"", False, 0, None, request=request, address="::1")

            command = prove_http(check, response).reproduction

            assert store(command) == command
            assert ('"$PASSWORD"' in command) is check.default_login
            assert not value or value not in command


@pytest.mark.parametrize(
    ("pattern", "data", "excerpt"),
    [
        (
            r'"dags"',
            b'{"version": "2.1", "dags": [{"id": "payroll"}]}',
            b'{"version": "2.1", "dags": [{"id": "***"}]}',
        ),
        (r"<title>Status</title>", b"<p>hunter2<title>Status</title>hunter2", b"...<title>Status</title>..."),
        (r"(?P<evidence>ghp_)\w+", b'{"a": 1, "ghp_secret": 2}', b"...ghp_***..."),
        (r"(password|secret)=\S+", b"password=secret", b"password=***"),
        (r"key [0-9a-f]+", b"key ffff", b"key ***"),
        (r"key: \S+", "key: пароль!".encode(), b"key: ***"),
        (r"^R\0.*ok", b"R\0" + b"hunter2 " * 9_000 + b"ok", b"R\0*** ok"),
    ],
    ids=["json", "page", "group", "word of the pattern", "class", "not ASCII", "long"],
)
def test_excerpt_shows_only_what_is_known_to_be_harmless(pattern: str, data: bytes, excerpt: bytes) -> None:
    assert make_excerpt(data, [pattern]) == excerpt


@pytest.mark.parametrize(
    ("check", "path", "body"),
    [
        ("exposed-config", "/config.json", '{"db": {"password": "hunter2", "hunter2": 1}}'),
        ("exposed-credentials", "/.netrc", "machine a.test login ana password hunter2"),
        ("exposed-credentials", "/.git-credentials", "https://ana:hunter2@git.test"),
        ("exposed-env", "/.env", "COLOR=hunter2"),
        ("exposed-htpasswd", "/.htpasswd", "ana:hunter2abcdef"),
        ("exposed-shell-history", "/.bash_history", "mysql hunter2"),
        ("database-password-in-page", "/", "connect('mysql://ana:hunter2@db.corp.test')"),
        ("spring-actuator", "/env", '{"propertySources": [{"color": {"value": "hunter2"}}]}'),
    ],
)
async def test_finding_shows_the_request_and_response_but_not_the_secret(
    check: str, path: str, body: str
) -> None:
    finding = await scan({path: Reply(body.encode())}, check)

    assert re.match(rf"> GET {path} HTTP/1.1\n> Host: shop.invalid:\d+\n< HTTP 200", finding["transcript"])
    assert "hunter2" not in repr(finding)


@pytest.mark.parametrize(
    ("check", "secret", "shown"),
    [
        ("cloud-key-in-page", "AKIA" + "KT7VQ2LM" * 2, "AWS access key ID: AKIAKT7V"),
        ("token-in-page", "sk-proj-" + "kT9vq2Lm" * 4, "OpenAI key: sk-proj-kT9v"),
        ("token-in-page", "sk_live_" + "kT9vq2Lm" * 3, "Stripe key: sk_live_kT9v"),
        ("token-in-page", "github_pat_" + "kT9vq2Lm" * 4, "GitHub token: github_pat_kT9v"),
        ("database-password-in-page", "mysql://ana:kT9vq2Lm@db.corp.test", "Connection URL: mysql"),
        (
            "private-key-in-page",
            "BEGIN PRIVATE KEY-----\n" + "kT9vq2Lm" * 8,
            "Private key: BEGIN PRIVATE KEY",
        ),
    ],
)
async def test_evidence_of_a_secret_gives_its_kind_start_and_line(
    check: str, secret: str, shown: str
) -> None:
    finding = await scan({"/": Reply(f'start();\n\nconnect("{secret}");'.encode())}, check)

    stored = orjson.loads(redact_record(orjson.dumps(finding)))
    assert scrub_text(stored["evidence"]) == f"{shown}*** on line 3"
    assert "q2lm" not in repr(finding).lower()


def test_only_a_short_start_of_a_key_escapes_masking() -> None:
    assert scrub_text("Found AKIAKT7VQ2LMKT7V*** and AKIAKT7V here").count("AKIA") == 0


async def test_command_leaves_out_the_scans_credentials() -> None:
    finding = await scan({"/.env": Reply(b"A=1")}, "exposed-env", headers={"X-Session": "hunter2"})

    assert "> X-Session: ***" in finding["transcript"]
    assert "\ncurl " in store(finding["reproduction"])
    assert "-H @headers.txt" in finding["reproduction"]
    assert "hunter2" not in repr(finding)


async def test_hostile_url_is_only_requested(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = "/a';touch$IFS'x';$(touch$IFS'y')'.js"
    replies = {"/": page(f'<script src="{path}"></script>'), path: Reply(b"glpat-" + b"1" * 20)}

    await scan(replies, "token-in-page", intrusive=True)

    assert not await asyncio.to_thread(lambda: list(tmp_path.iterdir()))


def test_words_reach_the_program_unchanged_or_without_control_characters() -> None:
    words = ["a'b", "$(id) `id` \\", "*", "", "~", "a\n\x1b[2J\u202e"]

    output = subprocess.check_output(["sh", "-c", join_command("printf", "%s\\n", *words)], text=True)

    assert output.splitlines() == [*words[:-1], "a??[2J?"]


def test_command_whose_quoting_is_changed_by_masking_is_commented_out() -> None:
    command = join_command("curl", "http://a.test/%27;reboot;%27/pass%77ord=hunter2")

    assert "';reboot;'" in scrub_text(command)
    assert all(line.startswith("# ") for line in store(command).splitlines())


def test_transcript_is_masked_before_it_leaves_the_worker() -> None:
    assert b"hunter2" not in redact_record(orjson.dumps({"transcript": "> GET /?token=hunter2 HTTP/1.1"}))


async def test_command_of_a_fixed_site_shows_no_weakness() -> None:
    require_program("curl")
    replies = {"/.git/HEAD": Reply(b"ref: refs/heads/main")}
    async with serve_http(lambda request: replies.get(request.target, MISSING)) as server:
        target = {"host": server.host, "port": server.port, "tls": False}
        findings, _ = await run_job(webcheck.run_job, target, only=["exposed-git"])
        replies.clear()

        assert await find_unproven(findings)
