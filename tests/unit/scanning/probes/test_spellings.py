"""Weaknesses that sites show in more than one way, and the correct sites that look similar."""

from collections.abc import Mapping
from typing import Any

import pytest

from runlane.scanning.probes import mail_policies, webcheck, webprobe
from runlane.scanning.probes.http1 import BoundedBody
from runlane.scanning.probes.job import ProbeResult
from runlane.scanning.probes.resolver import Resolver
from runlane.scanning.tools.checks.validation import validate_check
from runlane.scanning.tools.urls import parse_url
from tests.support.scanner.probe_servers import Reply, page, run_job, serve_dns, serve_http
from tests.support.scanner.reproduction import find_unproven

SITE = {"host": "www.example.test", "domain": "example.test", "address": "127.0.0.1", "tls": False}
ARCHIVE = Reply(b"PK\x03\x04data")
ENV = b"DB_PASSWORD=kT9vq2Lm\nDB_USER=shop\n"
NO_BUCKET = Reply(b"<Error><Code>NoSuchBucket</Code></Error>", 404, {"Server": "AmazonS3"})
CUSTOM = {"id": "own", "name": "Own", "severity": "low", "description": "Own.", "remediation": "Remove it."}


async def scan(
    check: str, replies: Mapping[str, Reply], host: str = "www.example.test", **options: Any
) -> tuple[list[str], ProbeResult]:
    """Return the paths of a check's findings, whose commands must work, and the job's result."""
    site = {"/": page("<title>Shop</title>"), **replies}
    async with serve_http(lambda request: site.get(request.target, Reply(status=404))) as server:
        target = SITE | {"host": host, "port": server.port}
        found, done = await run_job(webcheck.run_job, target, only=[check], **options)
        assert check == "own" or not await find_unproven(found)
    return [parse_url(str(each["url"])).path for each in found], done


@pytest.mark.parametrize("path", ["/example.zip", "/example.test.zip", "/www.example.test.zip"])
async def test_archive_that_is_named_after_the_site_is_found(path: str) -> None:
    found, _ = await scan("exposed-archive", {path: ARCHIVE})

    assert found == [path]


@pytest.mark.parametrize(("title", "expected"), [("Get Example", []), ("Index of /", ["/example.zip"])])
async def test_offered_download_is_no_backup(title: str, expected: list[str]) -> None:
    front = page(f'<title>{title}</title><a href="example.zip">')

    found, _ = await scan("exposed-archive", {"/": front, "/example.zip": ARCHIVE})

    assert found == expected


async def test_path_with_a_variable_applies_only_to_a_named_site() -> None:
    checks = [CUSTOM | {"http": {"paths": ["/{{domain}}.jar"], "match": ["^PK"]}}]

    found, _ = await scan("own", {"/example.test.jar": ARCHIVE}, checks=checks)
    _, done = await scan("own", {}, "127.0.0.1", checks=checks)

    assert found == ["/example.test.jar"]
    assert done.coverage["checks"] == []


def test_unknown_variable_in_a_path_is_refused() -> None:
    with pytest.raises(ValueError, match=r"'site' is not defined\. Use one of: host, domain, name"):
        validate_check(CUSTOM | {"http": {"paths": ["/{{site}}.zip"], "match": ["^PK"]}})


@pytest.mark.parametrize(
    ("body", "is_listing"),
    [
        ('<title>files</title><a href="?sort=namedirfirst&order=desc"></a><a href="./a.txt">', True),
        ('<pre>\n<a href="a.txt">a.txt</a>\n</pre>\n', True),
        ('<title>files</title><table><a href="?sort=name"></a><a href="./a.txt">', False),
    ],
)
async def test_listing_needs_no_path_in_its_title(body: str, is_listing: bool) -> None:
    found, _ = await scan("directory-listing", {"/files/": page(body)})

    assert found == ["/files/"] * is_listing


@pytest.mark.parametrize(
    ("challenge", "is_weak"),
    [('Basic realm="a"', True), ("Negotiate, basic", True), ('Digest realm="Basic area"', False)],
)
async def test_basic_authentication_is_a_cleartext_login(challenge: str, is_weak: bool) -> None:
    found, _ = await scan("cleartext-password-form", {"/": page("", {"WWW-Authenticate": challenge}, 401)})

    assert found == ["/"] * is_weak


@pytest.mark.parametrize("encoding", ["gzip", "deflate", "br"])
async def test_plain_file_that_is_declared_as_compressed_is_read(encoding: str) -> None:
    found, done = await scan("exposed-env", {"/.env": Reply(ENV, 200, {"Content-Encoding": encoding})})

    assert (found, done.reason) == (["/.env"], None)


def test_mislabeled_body_keeps_its_first_bytes() -> None:
    body = BoundedBody(100, "gzip")
    for byte in ENV:
        body.feed(bytes([byte]))

    assert body.value() == ENV


@pytest.mark.parametrize(
    ("host", "reply", "expected", "is_listed"),
    [
        ("cdn.example.test", NO_BUCKET, ["/"], False),
        ("cdn.example.test", Reply(b"run()"), [], False),
        ("old.s3.eu-west-1.amazonaws.com", NO_BUCKET, [], True),
        ("cdn.vendor.test", NO_BUCKET, [], False),
    ],
)
async def test_script_in_a_deleted_bucket_is_reported_or_listed(
    host: str, reply: Reply, expected: list[str], is_listed: bool
) -> None:
    async with serve_dns({host: {"A": ["127.0.0.1"]}}) as names, serve_http(lambda _: reply) as storage:
        front = page(f'<title>Shop</title><script src="//{host}:{storage.port}/a.js"></script>\n')
        found, done = await scan("claimable-script", {"/": front}, resolver=names.address)

    assert (found, host in (done.error or "")) == (expected, is_listed)
    assert bool(storage.requests) is host.endswith(".example.test")


async def test_script_that_is_routed_to_a_deleted_bucket_is_reported() -> None:
    front = page('<title>Shop</title><script src="/static/a.js"></script>\n')

    async with serve_dns({}) as names:
        replies = {"/": front, "/static/a.js": NO_BUCKET}
        found, _ = await scan("unclaimed-bucket", replies, resolver=names.address)

    assert found == ["/static/a.js"]


@pytest.mark.parametrize(
    ("query", "expected"),
    [("ver=1.12.4-wp", ["1.12.4"]), ("ver=6.4.2", []), ("v=1.0.0", []), ("v=1.5.1", []), ("ver=1.5.1-2", [])],
)
async def test_query_gives_a_version_only_if_jquery_has_it(query: str, expected: list[str]) -> None:
    async with serve_http(lambda _: page(f'<script src="/js/jquery.js?{query}"></script>')) as server:
        [record], _ = await run_job(webprobe.run_job, SITE | {"port": server.port})

    assert record["technologies"] == [{"name": "jQuery", "version": each} for each in expected]


@pytest.mark.parametrize("host", ["example.test", "mail.example.test"])
async def test_subdomain_policy_of_a_registered_domain_counts(host: str) -> None:
    async with serve_dns({"_dmarc.example.test": {"TXT": ['"v=DMARC1; p=reject; sp=none"']}}) as names:
        resolver = Resolver(("127.0.0.1", int(names.address.partition(":")[2])))
        results = await mail_policies.check_dmarc(resolver, host, set())

    assert results["dmarc-not-enforced"]


@pytest.mark.parametrize(
    ("fields", "verdicts"),
    [
        ('"name": "Dealer #", "email": "a@dealer#.test"', ["possible"]),
        ('"name": "P#", "email": "p#@example.test", "salary": 5#000', [None]),
        ('"email": "p#@mail.test", "dateOfBirth": "0#.02.1990"', [None]),
        ('"name": "P#", "salary": "5#000", "birth_date": "1990-01-0#"', [None]),
        ('"username": "p#", "password_hash": "$2b$12$abc#"', [None]),
        ('"name": "Shop #", "email": "shop#@example.test"', []),
        ('"name": "Player #", "birth_date": "1990-01-0#"', []),
        ('"name": "Cook #", "min_salary": 1, "max_salary": 2, "email": "jobs@example.test"', []),
        ('"name": "P#", "email": "p#@example.test", "salary": null, "password": ""', []),
    ],
)
async def test_list_of_people_is_certain_only_with_private_fields(
    fields: str, verdicts: list[object]
) -> None:
    records = ", ".join("{" + fields.replace("#", number) + "}" for number in "12")
    site = {
        "/": page('<title>Shop</title><a href="/list.json">'),
        "/list.json": Reply(f"[{records}]".encode(), 200, {"Content-Type": "application/json"}),
    }
    async with serve_http(lambda request: site.get(request.target, Reply(status=404))) as server:
        found, _ = await run_job(webcheck.run_job, SITE | {"port": server.port}, only=["api-data-no-auth"])

    assert [each["verdict"] for each in found] == verdicts
