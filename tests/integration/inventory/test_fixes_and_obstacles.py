# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Ordinary fixes and obstacles side by side on real servers, with one real run per simulated day.

Every fix must end its finding. An obstacle must not, unless it cannot be told from a fix.
"""

import socket
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
import pytest_asyncio

from runlane.db.connection import Record
from runlane.inventory.findings import transitions
from runlane.inventory.findings.lifecycle import CauseKind, FixReported
from runlane.registry.scans.rescans import plan_retest
from tests.support.registry.real_estate import ZONE, Host, RealEstate, Server, build_definition, open_estate
from tests.support.registry.run_harness import RunHarness
from tests.support.servers.certificates import nginx_certificate
from tests.support.servers.daemons import require_program, run_daemon, run_sshd, run_valkey
from tests.support.servers.nginx import run_nginx, write_files
from tests.support.time_travel import pass_days

pytestmark = [pytest.mark.integration, pytest.mark.slow]

VERIFIED, NO_LONGER_SEEN = "resolved", "closed"
PORT_GONE = "port gone"
"""No longer seen after two scans, or verified if somebody reports the fix."""
BACKEND = "127.9.1.3"
AS_NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
FILES = {
    "index.html": "<title>Shop</title>",
    ".env": "APP_ENV=production\nDB_PASSWORD=hunter2\n",
}
LOG_LINE = "[2026-03-01 10:00:00] production.ERROR: Undefined index\n"


def site(
    rules: str = "", files: Mapping[str, str] = FILES, certificate: tuple[str, int] | None = None
) -> Server:
    def start(folder: Path, address: str) -> AbstractContextManager[object]:
        write_files(folder / "www", {"index.html": FILES["index.html"], **files})
        tls = certificate and nginx_certificate(folder, certificate[0], days=certificate[1])
        listen = f"listen {address}:443 ssl; {tls}" if tls else f"listen {address}:80;"
        return run_nginx(folder, f"root www; default_type text/html; server {{ {listen} {rules} }}")

    return start


def web(rules: str = "", files: Mapping[str, str] = FILES) -> Host:
    return Host([site(rules, files)])


def https(name: str, days: int) -> Host:
    return Host([site("", {}, (name, days))])


def dot_files(rule: str) -> Host:
    return web(rf"location ~ /\. {{ {rule} }}")


def search(health: str) -> Host:
    front = """location = / { return 200 '{"name":"a"}'; }"""
    return web(
        f"default_type application/json; {front} location = /_cluster/health {{ return 200 '{health}'; }}"
    )


def redis(*options: str) -> Server:
    return lambda folder, address: run_valkey(folder, (address, 6379), *options)


@contextmanager
def full_redis(folder: Path, address: str) -> Iterator[None]:
    with redis()(folder, address), socket.create_connection((address, 6379)) as client:
        client.sendall(b"CONFIG SET maxclients 1\r\n")
        assert client.recv(100) == b"+OK\r\n"
        yield


def ssh(*settings: str, port: int = 22) -> Server:
    return lambda folder, address: run_sshd(folder, (address, port), *settings)


def proxy_without_backend(folder: Path, address: str) -> AbstractContextManager[object]:
    forward = (f"TCP-LISTEN:6379,bind={address},fork,reuseaddr", f"TCP:{BACKEND}:1")
    return run_daemon([require_program("socat"), "-lf", "log", *forward], folder, (address, 6379))


def postgres(folder: Path, address: str) -> AbstractContextManager[object]:
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path())
    initdb, server = (require_program(str(programs / name)) for name in ("initdb", "postgres"))
    subprocess.run(
        [*AS_NOBODY, initdb, "-N", "-A", "trust", "-U", "postgres", "data"], cwd=folder, check=True
    )
    (folder / "data/pg_hba.conf").write_text("host all all all trust\n")
    return run_daemon([*AS_NOBODY, server, "-D", "data", "-h", address, "-k", ""], folder, (address, 5432))


def pgbouncer(auth_type: str = "trust", *, is_full: bool = False) -> Host:
    @contextmanager
    def start(folder: Path, address: str) -> Iterator[None]:
        config = f"""[databases]\n* = host={BACKEND}\n[pgbouncer]
            listen_addr = {address}\nlisten_port = 5432\nunix_socket_dir =\nclient_login_timeout = 0
            auth_type = {auth_type}\nauth_file = users\nmax_client_conn = {1 if is_full else 20}\n"""
        write_files(folder, {"pool.ini": config, "users": '"postgres" "new"\n'})
        argv = [*AS_NOBODY, require_program("pgbouncer"), "-q", "pool.ini"]
        with run_daemon(argv, folder, (address, 5432)), socket.create_connection((address, 5432)):
            yield

    return Host([start])


@dataclass(frozen=True)
class Weakness:
    check: str
    host: Host


ENV = Weakness("exposed-env", web())
ENV_BESIDE_SSH = Weakness("exposed-env", Host([site(), ssh()]))
GIT = Weakness("exposed-git", web(files={".git/HEAD": "ref: refs/heads/main\n"}))
LOG = Weakness("exposed-log", web(files={"error.log": LOG_LINE}))
LISTING = Weakness("directory-listing", web("autoindex on;", {"backup/orders.csv": "1"}))
INVOICES = {"uploads/invoices/1.csv": "1"}
TREE = Weakness("directory-listing", web("autoindex on;", INVOICES))
SEARCH = Weakness("elasticsearch-no-auth", search('{"cluster_name":"a","active_shards":1}'))
REDIS = Weakness("redis-no-auth", Host([redis()]))
REDIS_BESIDE_SSH = Weakness("redis-no-auth", Host([redis(), ssh()]))
POOL = Weakness("postgresql-no-auth", pgbouncer())
CIPHERS = Weakness("ssh-weak-algorithms", Host([ssh("Ciphers +aes128-cbc")]))
EXPIRED = Weakness("tls-expired", https(f"*.{ZONE}", -1))
ALIAS = Weakness("stale-cname", Host(records=["CNAME gone"]))
SPF = Weakness("spf-allows-anyone", Host(records=["A {address}", 'TXT "v=spf1 +all"']))

SWITCHED_OFF = Host(firewall="-j REJECT --reject-with icmp-host-unreachable")
DROP_REDIS = "-p tcp --dport 6379 -j DROP"
SINGLE_SIGN_ON = web("return 302 https://sso.example.test/login?next=$request_uri;")
EMPTY_LOG = web(files={"error.log": ""})

FIXES: dict[str, tuple[Weakness, Host, str]] = {
    "file-deleted": (ENV, web(files={}), VERIFIED),
    "dot-files-denied": (ENV, dot_files("deny all;"), VERIFIED),
    "repository-deleted": (GIT, web(files={}), VERIFIED),
    "log-moved": (LOG, web(files={}), VERIFIED),
    "listing-disabled": (LISTING, web(files={"backup/orders.csv": "1"}), VERIFIED),
    "tree-unlisted": (TREE, web(files=INVOICES), VERIFIED),
    "password-for-api": (SEARCH, web("auth_basic a; auth_basic_user_file none;"), VERIFIED),
    "web-server-removed": (ENV_BESIDE_SSH, Host([ssh()]), PORT_GONE),
    "password-for-redis": (REDIS, Host([redis("--requirepass", "new")]), VERIFIED),
    "port-dropped": (REDIS_BESIDE_SSH, replace(REDIS_BESIDE_SSH.host, firewall=DROP_REDIS), PORT_GONE),
    "port-rejected": (
        REDIS_BESIDE_SSH,
        replace(REDIS_BESIDE_SSH.host, firewall="-p tcp --dport 6379 -j REJECT"),
        PORT_GONE,
    ),
    "password-for-pool": (POOL, pgbouncer("scram-sha-256"), VERIFIED),
    "ciphers-removed": (CIPHERS, Host([ssh()]), VERIFIED),
    "certificate-renewed": (EXPIRED, https(f"*.{ZONE}", 90), VERIFIED),
    "alias-deleted": (ALIAS, Host(records=[]), VERIFIED),
    "alias-corrected": (ALIAS, Host(records=["CNAME file-deleted"]), VERIFIED),
    "policy-deleted": (SPF, Host(), VERIFIED),
    "deleted-with-new-title": (
        ENV,
        web(files={"index.html": "<title>Shop - Winter sale</title>"}),
        NO_LONGER_SEEN,
    ),
    "single-sign-on": (ENV, SINGLE_SIGN_ON, NO_LONGER_SEEN),
    "only-from-vpn": (ENV, web("allow 10.8.0.0/16; deny all;"), NO_LONGER_SEEN),
    "route-removed": (ENV, web("return 404;"), NO_LONGER_SEEN),
    "connection-closed": (ENV, dot_files("return 444;"), NO_LONGER_SEEN),
    "logging-turned-off": (LOG, EMPTY_LOG, NO_LONGER_SEEN),
    "switched-off": (ENV, SWITCHED_OFF, NO_LONGER_SEEN),
    "name-deleted": (ENV, replace(ENV.host, records=[]), NO_LONGER_SEEN),
    "name-moved-away": (ENV, replace(ENV.host, records=["A 127.9.2.1"]), NO_LONGER_SEEN),
    "only-service-stopped": (REDIS, Host(), NO_LONGER_SEEN),
    "only-port-dropped": (REDIS, replace(REDIS.host, firewall=DROP_REDIS), NO_LONGER_SEEN),
    "port-reused": (REDIS, Host([ssh(port=6379)]), NO_LONGER_SEEN),
}
"""The weakness, the host after the fix, and the status that the finding must get."""

OBSTACLES: dict[str, tuple[Weakness, Host]] = {
    "maintenance-page": (ENV, web("return 200 '<title>Back soon</title>';")),
    "maintenance-status": (ENV, web("return 503;")),
    "rate-limit": (ENV, dot_files("return 429;")),
    "backend-down": (ENV, web(f"location / {{ proxy_pass http://{BACKEND}:1; }}")),
    "scanner-denied": (ENV, dot_files("if ($http_user_agent ~ Runlane) { return 403; }")),
    "scanner-banned": (ENV_BESIDE_SSH, replace(ENV_BESIDE_SSH.host, firewall="-j REJECT")),
    "challenge": (ENV, dot_files("return 200 '<title>One moment</title>';")),
    "busy-text": (ENV, web("location = /.env { default_type text/plain; return 200 'Server busy'; }")),
    "login-by-mistake": (ENV, SINGLE_SIGN_ON),
    "default-site": (ENV, web(files={"index.html": "<title>Welcome to nginx!</title>"})),
    "connections-reset": (ENV, web("reset_timedout_connection on; return 444;")),
    "worker-crashes": (ENV, dot_files("return 444;")),
    "only-head-deleted": (GIT, web(files={".git/config": "[core]\n\tbare = false\n"})),
    "log-rotated": (LOG, EMPTY_LOG),
    "only-top-folder-hidden": (TREE, web("autoindex on;", {**INVOICES, "uploads/index.html": "Files"})),
    "subfolder-fails": (TREE, web("location /uploads/invoices/ { return 503; }", INVOICES)),
    "api-starting": (SEARCH, search("{}")),
    "power-cut": (ENV, SWITCHED_OFF),
    "redis-full": (REDIS, Host([full_redis])),
    "redis-crashed": (REDIS, Host()),
    "proxy-without-redis": (REDIS_BESIDE_SSH, Host([proxy_without_backend, ssh()])),
    "pool-full": (POOL, pgbouncer(is_full=True)),
    "default-certificate": (EXPIRED, https("proxy.test", 90)),
    "record-lost": (ENV, replace(ENV.host, records=[])),
    "resolver-refuses": (ENV, replace(ENV.host, filter="refuse")),
    "resolver-hides-site": (ENV, replace(ENV.host, filter="always_nxdomain")),
    "resolver-hides-alias": (ALIAS, replace(ALIAS.host, filter="always_nxdomain")),
    "resolver-sinks-alias": (ALIAS, replace(ALIAS.host, filter="always_null")),
    "resolver-hides-policy": (SPF, replace(SPF.host, filter="always_nodata")),
}
LIKE_FIXES: dict[str, tuple[Weakness, Host, str]] = {
    "crashed-beside-ssh": (REDIS_BESIDE_SSH, Host([ssh()]), NO_LONGER_SEEN),
    "banned-from-one-port": (
        REDIS_BESIDE_SSH,
        replace(REDIS_BESIDE_SSH.host, firewall=DROP_REDIS),
        NO_LONGER_SEEN,
    ),
    "balancer-picks-clean-node": (ENV, web(files={}), VERIFIED),
}
"""The obstacles that cannot be told from a fix. `docs/concepts/inventory.md` lists them."""

CASES = {label: case[:2] for label, case in (FIXES | OBSTACLES | LIKE_FIXES).items()}
FINDINGS = f"""
SELECT label, v.id, v.status, v.status_reason FROM unnest($1::text[], $2::text[]) AS c (label, check_id)
JOIN vulnerabilities v USING (check_id) WHERE EXISTS (
  SELECT FROM finding_locations l JOIN assets a ON a.id = l.asset_id
  WHERE l.finding_id = v.id AND a.value = label || '.{ZONE}')
"""


@pytest_asyncio.fixture
async def estate(run_harness: RunHarness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RealEstate]:
    async with open_estate(run_harness, monkeypatch) as estate:
        await estate.call(estate.restart, BACKEND, [postgres], BACKEND)
        yield estate


async def scan_next_day(estate: RealEstate) -> dict[str, Record]:
    """Scan the estate, and return the finding of each case."""
    await pass_days(estate.harness.pool, 1)
    definition = build_definition(
        *("dnsprobe", "dnscheck", "portprobe", "netcheck", "webprobe", "webcheck"),
        dnsprobe={"wordlist": list(estate.hosts)},
        dnscheck={"only": [ALIAS.check, SPF.check]},
        portprobe={"ports": "22,80,443,5432,6379"},
        webcheck={"only": [each.check for each in (ENV, GIT, LOG, LISTING, SEARCH)], "max_applications": 0},
    )
    await estate.scan(definition)
    return await read_findings(estate)


async def read_findings(estate: RealEstate) -> dict[str, Record]:
    checks = [CASES[label][0].check for label in estate.hosts]
    rows = await estate.harness.pool.fetch(FINDINGS, list(estate.hosts), checks)
    assert sorted(row["label"] for row in rows) == sorted(estate.hosts)
    return {row["label"]: row for row in rows}


def list_ended(findings: Mapping[str, Record]) -> dict[str, str]:
    return {label: row["status"] for label, row in findings.items() if row["status"] != "open"}


SILENT = ("switched-off", "only-port-dropped", "power-cut")
"""Hosts that fall silent in the same scan prove nothing, so each of these gets an estate of its own."""


@pytest.mark.parametrize("silent", [None, *SILENT])
async def test_every_fix_ends_within_15_scans_and_no_obstacle_of_3_days_does(
    estate: RealEstate, silent: str | None
) -> None:
    labels = [silent, "file-deleted", "resolver-refuses"] if silent else CASES.keys() - SILENT
    cases = {label: case for label, case in CASES.items() if label in labels}
    fixes = {label: status for label, (*_, status) in FIXES.items() if label in cases}
    obstacles = [label for label in cases if label not in fixes]
    await estate.change({label: weakness.host for label, (weakness, _) in cases.items()})
    assert list_ended(await scan_next_day(estate)) == {}

    await estate.change({label: changed for label, (_, changed) in cases.items()})
    assert list_ended(await scan_next_day(estate)) == {}
    prompt = {label: VERIFIED for label, status in fixes.items() if status == VERIFIED}
    prompt |= {label: NO_LONGER_SEEN for label, status in fixes.items() if status == PORT_GONE}
    mistaken = {label: status for label, (*_, status) in LIKE_FIXES.items() if label in cases}
    for _ in range(2):
        findings = await scan_next_day(estate)
        assert list_ended(findings) == prompt | mistaken
        # A failed lookup is no deletion, so that site is still scanned.
        seen = {label for label, row in findings.items() if not row["status_reason"]}
        assert seen == {"resolver-refuses", "only-top-folder-hidden"} & cases.keys()

    await estate.change({label: cases[label][0].host for label in obstacles})
    findings = await scan_next_day(estate)
    assert list_ended(findings) == prompt
    assert [label for label in obstacles if findings[label]["status_reason"]] == []

    # The hosts that are done would only cost time. One stays, to show that the route works.
    unsettled = [f"{label}.{ZONE}" for label in ("file-deleted", *fixes.keys() - prompt)]
    await estate.harness.pool.execute("UPDATE assets SET enabled = value = ANY ($1)", unsettled)
    for _ in range(5, 15):
        assert list_ended(await scan_next_day(estate)) == prompt
    assert list_ended(await scan_next_day(estate)) == fixes | prompt


async def test_every_fix_ends_at_once_when_its_ticket_is_closed(estate: RealEstate) -> None:
    unfixed = {"log-rotated": LOG.host, "redis-full": REDIS.host, "resolver-hides-alias": ALIAS.host}
    unfixed["only-top-folder-hidden"] = TREE.host
    await estate.change({label: weakness.host for label, (weakness, *_) in FIXES.items()} | unfixed)
    findings = await scan_next_day(estate)
    await estate.change({label: CASES[label][1] for label in (*FIXES, "only-top-folder-hidden")})

    for row in findings.values():
        async with estate.harness.pool.acquire() as conn, conn.transaction():
            closure = FixReported(row["id"], CauseKind.TICKET, datetime.now(UTC), by="tracker")
            await transitions.apply_causes(conn, [closure])
            retest = await plan_retest(conn, estate.harness.workspace_id, row["id"])
        # A missing login includes the application's open metrics, which a login may leave out.
        checks = retest.definition.steps[-1].config.get("only", ())
        assert ("metrics-exposed" in checks) == (row["label"] == "password-for-api")
        await estate.start(retest)
    await estate.finish_runs()

    expected = {label: VERIFIED if status == PORT_GONE else status for label, (*_, status) in FIXES.items()}
    assert list_ended(await read_findings(estate)) == expected
