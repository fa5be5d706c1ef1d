"""The identity of secrets and of listed files, from a real server to the stored findings."""

import re
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import orjson
import pytest

from runlane.alerts.integrations.model import IntegrationKind
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Envelope
from runlane.db.connection import Record
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.findings.triage import update_findings
from runlane.inventory.lists.queries import get_finding
from runlane.reports.baseline import Baseline
from runlane.scanning.probes import web_site, webcheck
from runlane.scanning.tools import Category
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.finding_identity import PER_SITE
from runlane.scanning.tools.redaction import redact_record
from runlane.settings import Settings
from tests.support.bus.delivery_harness import open_delivery_harness
from tests.support.bus.receivers import receiver
from tests.support.bus.trackers import CONFIGS, TRACKERS
from tests.support.ports import free_port
from tests.support.registry.merge_harness import MergeHarness, types
from tests.support.scanner.probe_servers import run_job
from tests.support.servers.nginx import Nginx, run_nginx, write_files

pytestmark = pytest.mark.integration

STRIPE, GITHUB = f"sk_live_{'kT9vq2Lm' * 3}", f"ghp_{'Zr4nB8wQ1' * 4}"
OF_ACCOUNT = "sk_live_51HxkT9vq2LmZr4nB8wQ"
PASSWORD = 'password="Wq7rT2xk91"'
LOG, DUMP = "[2026-03-01 10:00:00] ERROR: Undefined index\n", "CREATE TABLE a (b int);\n"
ENV = "VERSION=1\nDB_PASSWORD=summer\nAPI_KEY=winter\n"
CHECKS = [
    *(check.id for check in builtin_checks().values() if check.finds_secrets),
    *("directory-listing", "exposed-log", "exposed-sql-dump"),
    *("exposed-env", "exposed-config", "exposed-htpasswd"),
]
SCHEMES = [
    "assets/index-2UYvqk{}m.js",
    "static/js/main.3fa2c90{}.js",
    "static/1.4.{}/app.js",
    "app.js?v={}",
    "app-v{}.js",
    "build/2027010{}T1200/app.js",
    "app.170000000{}123.js",
    "chunk{}.js",
    "releases/r{}/main.mjs",
    "js/app-1.{}.0.min.js",
]


@dataclass
class Shop:
    harness: MergeHarness
    nginx: Nginx
    port: int = field(default_factory=free_port)
    digest_key: str = "first"
    envelopes: list[Envelope] = field(default_factory=list)

    def deploy(self, files: Mapping[str, str], front: str = "", rules: str = "autoindex on;") -> None:
        shutil.rmtree(self.nginx.folder / "www", ignore_errors=True)
        write_files(self.nginx.folder / "www", {"index.html": f"<title>Shop</title>{front}", **files})
        self.nginx.restart(f"server {{ listen 127.7.0.3:{self.port}; root www; {rules} }}")

    def build(self, path: str, *lines: str, rules: str = "") -> None:
        self.deploy({path.partition("?")[0]: ";\n".join(lines)}, f'<script src="/{path}"></script>', rules)

    async def scan(self, *only: str, by_file: bool = False) -> list[str]:
        """Scan, and return the events. With `by_file`, report each file's first match as 0.2.0 did."""
        rows = await self.harness.rows("SELECT * FROM vulnerabilities WHERE workspace_id = $1")
        known = [f"{row['check_id']} {row['url']}" for row in rows if row["ended_at"] is None]
        secrets = [f"{row['check_id']} {row['discriminator']}" for row in rows if PER_SITE in row["tags"]]
        target = {"host": "app.lab.test", "address": "127.7.0.3", "port": self.port, "tls": False}
        found, result = await run_job(
            webcheck.run_job,
            target | {"known_findings": known, "known_secrets": secrets},
            only=list(only or CHECKS),
            digest_key=self.digest_key,
        )
        records = [orjson.loads(redact_record(orjson.dumps(each))) for each in found]
        if by_file:
            firsts = {(each["check"], each["url"]): each for each in reversed(records)}
            records = [
                each | {"tags": [], "discriminator": None, "contents": None} for each in firsts.values()
            ]
        harness = self.harness
        harness.run_id = await harness.add_run()
        job = harness.job(Category.VULNERABILITIES, *records, minute=harness.number, coverage=result.coverage)
        merged = await harness.merge(Category.VULNERABILITIES, job)
        self.envelopes += merged.envelopes
        return [each.removeprefix("vulnerability.") for each in types(merged)]

    async def list_findings(self) -> list[Record]:
        return await self.harness.rows(
            "SELECT * FROM vulnerabilities WHERE workspace_id = $1 AND ended_at IS NULL ORDER BY id"
        )

    async def dismiss_all(self) -> None:
        ids = [row["id"] for row in await self.list_findings()]
        async with self.harness.pool.acquire() as conn, conn.transaction():
            status = FindingStatus.FALSE_POSITIVE
            await update_findings(conn, self.harness.workspace_id, ids, {"status": status}, AuditContext())

    async def report(self) -> list[dict[str, Any]]:
        rows = await self.list_findings()
        async with self.harness.pool.acquire() as conn:
            return [asdict(await get_finding(conn, self.harness.workspace_id, row["id"])) for row in rows]


@pytest.fixture
def shop(merge_harness: MergeHarness, tmp_path: Path) -> Iterator[Shop]:
    with run_nginx(tmp_path, "") as nginx:
        yield Shop(merge_harness, nginx)


def logs(first: int, last: int, folder: str = "logs") -> dict[str, str]:
    return {f"{folder}/app-{day}.log": LOG for day in range(first, last + 1)}


@pytest.mark.parametrize("builds", [1, pytest.param(5, marks=pytest.mark.slow)])
async def test_key_is_one_finding_and_ticket_under_any_file_name(
    shop: Shop, settings: Settings, builds: int
) -> None:
    events = []
    for path in (scheme.format(number) for scheme in SCHEMES for number in range(builds)):
        shop.build(path, STRIPE)
        events += await shop.scan()
        assert [path.partition("?")[0] in row["url"] for row in await shop.list_findings()] == [True]

    assert events == ["detected"]
    tracker, kind = TRACKERS[IntegrationKind.GITHUB](), IntegrationKind.GITHUB
    async with (
        receiver(tracker.respond) as server,
        open_delivery_harness(settings, shop.harness.pool, shop.harness.workspace_id) as deliveries,
    ):
        config = {**CONFIGS[kind], "api_url": f"http://127.0.0.1:{server.port}"}
        integration_id = await deliveries.add_integration(kind, config, {"token": f"token-of-{kind}"})

        async def list_tickets() -> list[bool]:
            await deliveries.enqueue(*shop.envelopes)
            shop.envelopes.clear()
            await deliveries.deliver(integration_id)
            return [each.is_open for each in tracker.issues]

        assert await list_tickets() == [True]
        shop.build("app.js", STRIPE, GITHUB)
        await shop.scan()
        assert await list_tickets() == [True, True]


@pytest.mark.parametrize(
    "spelling",
    [
        OF_ACCOUNT + "{}",
        "AKIAQ7RT2XK91ZR4NB8{}",
        'password="Wq7rT2xk9{}"',
        "postgres://shop:Wq7rT2xk9{}@database.lab.test/shop",
        "'-----BEGIN OPENSSH PRIVATE KEY-----\\n" + "b3Bl" * 17 + "\\n' + 'AAAA{}\\n-----END'",
    ],
    ids=["token", "cloud-key", "password", "database", "private-key"],
)
async def test_each_value_has_its_own_triage_and_fix(shop: Shop, spelling: str) -> None:
    shop.build("app.js", spelling.format(1))
    await shop.scan()
    await shop.dismiss_all()
    shop.build("app.js", spelling.format(1), spelling.format(2))

    assert await shop.scan() == ["detected"]
    assert "q7rt2xk9" not in str(await shop.report()).lower()
    shop.build("app.js", spelling.format(2))
    assert await shop.scan() + await shop.scan() == ["resolved"]
    assert [row["status"] for row in await shop.list_findings()] == ["open"]


async def test_token_that_changes_with_each_request_is_one_finding_and_hides_no_other(shop: Shop) -> None:
    for other in ("", GITHUB):
        shop.build("app.js", rules=f"location = /app.js {{ return 200 'ghp_$request_id {other}'; }}")
        assert [await shop.scan() for _ in range(3)] == [["detected"], [], []]


async def test_token_that_changes_with_each_scan_stops_opening_findings_but_hides_no_key(shop: Shop) -> None:
    async def renew(number: int, *others: str) -> list[str]:
        shop.build("app.js", f"{GITHUB[:-1]}{number}", *others)
        return await shop.scan()

    assert [await renew(number) for number in range(5)] == [["detected"], ["detected"], ["resolved"], [], []]
    assert len(await shop.list_findings()) == 1
    await shop.dismiss_all()
    assert await renew(5) == ["detected"]
    assert (await renew(6, STRIPE)).count("detected") == 2


async def test_keys_that_replace_lasting_ones_are_new_findings(shop: Shop) -> None:
    for number in range(3):
        shop.build("app.js", f"{GITHUB[:-1]}{number}")
        assert "detected" in await shop.scan() + await shop.scan()


@pytest.mark.parametrize(
    ("before", "path", "after"),
    [
        (PASSWORD, ".env", "APP=shop\r\nDB_PASSWORD={}\r\n"),
        (PASSWORD, ".env", "DATABASE_URL=postgres://shop:{}@database.lab.test/shop\n"),
        (PASSWORD, "config.json", '{{"password":"{}"}}'),
        (PASSWORD, "config.yml", "database:\n  password: {} # live\n"),
        (PASSWORD, "logs/app.log", LOG + "mysql -p{}\n"),
        (PASSWORD, "app.js", "const a='{}'"),
        (PASSWORD, "index.html", "<title>Shop</title><a data-login='/in?pw={}&next=1'>"),
        ("postgres://shop:Wq7rT2xk91@database.lab.test/shop", ".env", "DB_PASS={}\n"),
        (f"{STRIPE}Wq7rT2xk91", ".env", f"STRIPE={STRIPE}{{}}\n"),
    ],
    ids=["env", "url", "json", "yaml", "log", "renamed", "page", "from-url", "token"],
)
async def test_secret_stays_open_while_any_file_has_its_value(
    shop: Shop, before: str, path: str, after: str
) -> None:
    shop.build("app.js", before)
    await shop.scan()
    [secret] = await shop.list_findings()
    shop.deploy({path: after.format("Wq7rT2xk91")}, "<script src=app.js></script>")

    assert set(await shop.scan() + await shop.scan()) <= {"detected"}
    [moved] = [each for each in await shop.report() if each["check_id"] == secret["check_id"]]
    assert (moved["id"], moved["status_reason"]) == (secret["id"], None)
    assert moved["url"].endswith(f"/{path}".removesuffix("index.html"))
    assert "q7rt2xk9" not in str(await shop.report()).lower()

    shop.deploy({path: after.format("Wq7rT2xk912")}, "<script src=app.js></script>")
    assert await shop.scan() + await shop.scan() == ["resolved"]


@pytest.mark.parametrize("path", [".env", "static/.env", ".env.production"])
async def test_retest_finds_a_password_in_a_file_that_no_scan_has_seen(shop: Shop, path: str) -> None:
    front = "<script src=static/app.js></script>"
    shop.deploy({"static/app.js": PASSWORD}, front, rules="")
    await shop.scan()
    moved = 'DB_PASSWORD=Wq7rT2xk91\nMAIL_PASSWORD="Zr4nB8wQ17"\n'
    shop.deploy({"static/app.js": "", path: moved}, front, rules="")

    assert [await shop.scan("secret-in-script") for _ in range(2)] == [[], []]
    shop.deploy({"static/app.js": ""}, front, rules="")
    assert await shop.scan("secret-in-script") + await shop.scan("secret-in-script") == ["resolved"]


async def test_secret_in_a_script_and_an_exposed_file_is_shown_in_the_script(shop: Shop) -> None:
    shop.deploy({"app.js": PASSWORD, ".env": "DB_PASSWORD=Wq7rT2xk91\n"}, "<script src=app.js></script>")

    assert await shop.scan() + await shop.scan() == ["detected"] * 2
    assert sorted(row["url"].rpartition("/")[2] for row in await shop.list_findings()) == [".env", "app.js"]


async def test_response_that_is_too_large_to_search_proves_no_fix(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web_site, "MAX_CANDIDATES", 2)
    shop.build("app.js", PASSWORD)
    await shop.scan()
    shop.build("app.js", *(f"f('value-{number}000')" for number in range(3)))

    assert await shop.scan() + await shop.scan() == []


@pytest.mark.slow
async def test_unreadable_build_is_no_fix(shop: Shop) -> None:
    shop.build("one.js", STRIPE)
    await shop.scan()
    shop.build("two.js", STRIPE, rules="location = /two.js { return 502; }")

    assert await shop.scan() + await shop.scan() == []


@pytest.mark.parametrize(
    ("before", "after", "events"),
    [
        (STRIPE, [STRIPE], []),
        (STRIPE, [GITHUB, STRIPE], ["detected"]),
        (STRIPE, [STRIPE + "2", STRIPE], ["detected", "reopened"]),
        (OF_ACCOUNT + "1", None, []),
        (OF_ACCOUNT + "1", [OF_ACCOUNT + "2"], ["reopened"]),
        (PASSWORD, None, ["reopened"]),
        (PASSWORD, [PASSWORD], ["reopened"]),
    ],
    ids=["moved", "second", "same-start", "same-file", "rotated", "password", "moved-password"],
)
async def test_dismissal_of_a_file_holds_only_for_an_identified_value(
    shop: Shop, before: str, after: list[str] | None, events: list[str]
) -> None:
    shop.build("one.js", before)
    await shop.scan(by_file=True)
    await shop.dismiss_all()
    if after:
        shop.build("two.js", *after)

    assert await shop.scan() == events
    comments = await shop.harness.rows("SELECT comment FROM finding_activity WHERE workspace_id = $1")
    assert any("Dismiss it again" in (row[0] or "") for row in comments) == ("reopened" in events)
    await shop.dismiss_all()
    assert await shop.scan() + await shop.scan() + await shop.scan(by_file=True) == []


@pytest.mark.slow
async def test_copies_of_a_key_from_earlier_builds_are_combined(shop: Shop) -> None:
    for path in ("one.js", "two.js"):
        shop.build(path, STRIPE)
        assert await shop.scan(by_file=True) == ["detected"]

    assert await shop.scan() == ["closed"]


@pytest.mark.parametrize("by_file", [False, True])
async def test_baseline_knows_a_moved_key_and_rotated_logs_but_no_second_key(
    shop: Shop, by_file: bool
) -> None:
    shop.deploy({"one.js": STRIPE} | logs(1, 2), "<script src=one.js></script>")
    await shop.scan(by_file=by_file)
    baseline = Baseline({"findings": await shop.report(), "suppressed": []})
    shop.deploy({"two.js": f"{STRIPE} {GITHUB}"} | logs(2, 3), "<script src=two.js></script>")
    await shop.scan()

    assert [each["evidence"][:6] for each in baseline.list_new(await shop.report())] == ["GitHub"]


@pytest.mark.parametrize(
    ("folder", "front", "files"),
    [
        ("backups", "", {}),
        ("old", "<a href=/old/>", {}),
        ("old", "<a href=/old/app-1.log>", {}),
        ("old", "<img src=/old/logo.png>", {}),
        ("old", "", {"robots.txt": "Disallow: /old/"}),
        ("old", "<a href=a.html>", {"a.html": "<a href=b.html>", "b.html": "<a href=/old/>"}),
    ],
    ids=["guessed", "linked", "file-linked", "image", "robots", "deep"],
)
@pytest.mark.slow
async def test_listing_gives_one_finding_per_tree_and_its_files_one_per_folder(
    shop: Shop, folder: str, front: str, files: dict[str, str]
) -> None:
    dumps = {f"{folder}/{name}.sql": DUMP for name in ("shop-1", "shop-2", "year/shop")}
    shop.deploy(files | logs(1, 28, folder) | dumps, front)
    await shop.scan()

    found = sorted(row["check_id"] for row in await shop.list_findings())
    assert found == ["directory-listing", "exposed-log", *["exposed-sql-dump"] * 2]


async def test_logs_end_only_when_they_are_gone(shop: Shop) -> None:
    shop.deploy(logs(1, 2))
    await shop.scan()
    shop.deploy(logs(3, 4))
    assert await shop.scan("exposed-log") + await shop.scan("exposed-log") + await shop.scan() == []

    shop.deploy({"logs/app-5.log": ""})
    assert await shop.scan() + await shop.scan() == []

    shop.deploy(logs(3, 4), rules="")
    assert await shop.scan() + await shop.scan() == ["resolved"]
    assert [row["check_id"] for row in await shop.list_findings()] == ["exposed-log"]
    shop.deploy({})
    assert await shop.scan() + await shop.scan() == ["resolved"]


@pytest.mark.parametrize("dump", ["logs/shop.sql", "logs/year/shop.sql"])
@pytest.mark.slow
async def test_dismissed_logs_hide_no_dump_however_many_they_are(shop: Shop, dump: str) -> None:
    shop.deploy(logs(1, 2) | {"logs/year/notes": ""})
    await shop.scan()
    await shop.dismiss_all()
    shop.deploy(logs(1, 210) | {dump: DUMP})

    assert await shop.scan() == ["detected"]


@pytest.mark.parametrize(("last", "events"), [(2, ["closed"]), (3, ["closed", "reopened"])])
@pytest.mark.slow
async def test_folder_stays_dismissed_only_if_all_files_were(
    shop: Shop, last: int, events: list[str]
) -> None:
    shop.deploy(logs(1, 2))
    await shop.scan(by_file=True)
    await shop.dismiss_all()
    shop.deploy(logs(1, last))

    assert await shop.scan() == events


async def test_only_the_digest_of_a_generated_token_is_the_same_under_another_key(shop: Shop) -> None:
    shop.build("app.js", STRIPE, PASSWORD, "postgres://shop:Zr4nB8wQ17@database.lab.test/shop")
    await shop.scan()
    baseline = Baseline({"findings": await shop.report(), "suppressed": []})
    shop.digest_key = "second"
    await shop.scan()

    report = await shop.report()
    new = {each["check_id"] for each in baseline.list_new(report)}
    assert new == {"secret-in-script", "database-password-in-page"}
    assert all(re.fullmatch("digest [0-9a-f]{32}", each["discriminator"]) for each in report)


@pytest.mark.parametrize(
    ("path", "before", "after", "events"),
    [
        (".env", ENV, f"{ENV}CI={GITHUB}", ["reopened"]),
        (".env", ENV, ENV.replace("summer", "autumn"), ["reopened"]),
        (".env", ENV, "DB_PASSWORD=summer\r\nVERSION=2\r\nDEBUG=true\r\nAPI_KEY=", []),
        (".env", many := "".join(f"KEY_{n}=a\n" for n in range(300)), f"{many}KEY=b", ["reopened"]),
        ("config.json", '{"password":"Wq7rT2xk91","v":1}', '{"v":2,"password":"Wq7rT2xk91"}', []),
        ("config.json", '{"password":"Wq7rT2xk91"}', '{"password":"Wq7rT2xk92"}', ["reopened"]),
        (".htpasswd", "ann:$apr1$a$b", "ann:$apr1$a$b\nbob:$apr1$c$d", ["reopened"]),
        ("backups/shop.sql", DUMP, f"{DUMP}('{STRIPE}');", ["reopened"]),
    ],
    ids=["added", "replaced", "settings", "many", "json-settings", "json", "htpasswd", "dump"],
)
async def test_dismissed_file_reopens_only_for_a_new_secret(
    shop: Shop, path: str, before: str, after: str, events: list[str]
) -> None:
    shop.deploy({path: before})
    assert "detected" in await shop.scan()
    await shop.dismiss_all()
    shop.deploy({path: after})

    assert await shop.scan() == events
    await shop.dismiss_all()
    shop.deploy({path: after if events else before})
    assert await shop.scan() == []


@pytest.mark.parametrize("has_changed", [False, True])
async def test_earlier_dismissal_and_baseline_cover_no_new_variable(shop: Shop, has_changed: bool) -> None:
    shop.deploy({".env": ENV})
    await shop.scan(by_file=True)
    await shop.dismiss_all()
    baseline = Baseline({"findings": [], "suppressed": await shop.report()})
    if has_changed:
        shop.deploy({".env": f"{ENV}CI={GITHUB}"})

    assert await shop.scan() + await shop.scan() == (["reopened"] if has_changed else [])
    assert bool(baseline.list_new(await shop.report())) is has_changed


async def test_dismissed_dump_covers_its_successors_but_no_other_dump(shop: Shop) -> None:
    shop.deploy({"backups/demo-1.sql": DUMP, "backups/schema.sql": DUMP})
    await shop.scan()
    await shop.dismiss_all()
    shop.deploy({"backups/demo-2.sql": DUMP, "backups/schema.sql": DUMP})
    assert await shop.scan() == []

    shop.deploy({"backups/demo-2.sql": DUMP, "backups/customers.sql": DUMP})
    assert await shop.scan() == ["reopened"]
