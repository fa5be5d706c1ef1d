"""Each class of check against each obstacle and each real fix, by scan and by retest.

Real servers are scanned before and after a change, and the probes' results are merged as in a run.
`test_fixes_and_obstacles.py` follows the most ordinary cases from day to day.
"""

import getpass
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from runlane.registry.scans.rescans import get_retest
from runlane.scanning.catalog import TOOLS
from runlane.scanning.probes import banners, dnscheck, netcheck, portprobe, udpcheck, webcheck, webprobe
from runlane.scanning.probes.job import ProbeResult
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.worker.batch import BatchSpec
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_runners import create_program_batch
from tests.support.factories import insert_pending_run
from tests.support.ports import free_port
from tests.support.registry.merge_harness import MergeHarness, at
from tests.support.scanner import program_batches
from tests.support.scanner.fake_projectdiscovery import install
from tests.support.scanner.probe_servers import LOOPBACK, run_job, serve_dns
from tests.support.scanner.program_jobs import ADAPTERS
from tests.support.servers.certificates import nginx_certificate
from tests.support.servers.daemons import require_program, run_daemon, run_nsd, run_sshd
from tests.support.servers.nginx import run_nginx, write_files

pytestmark = [pytest.mark.integration, pytest.mark.slow]

HOST, ADDRESS = "app.lab.test", "127.7.0.3"
Server = Callable[[Path, int], AbstractContextManager[object]]
"""Starts a server in a folder, on a port."""

FILES = {
    "index.html": "<title>Shop</title>",
    ".env": "APP_ENV=production\nDB_PASSWORD=hunter2\n",
    ".git/HEAD": "ref: refs/heads/main\n",
    ".git/config": "[core]\n\trepositoryformatversion = 0\n",
    "account/index.html": "<title>Account</title>",
    "account/.env": "APP_ENV=production\nDB_PASSWORD=hunter2\n",
}


@pytest.fixture(autouse=True)
def short_banner_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(banners, "BANNER_TIMEOUT_S", 0.05)


@pytest_asyncio.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as launcher:
        yield launcher


def site(rules: str = "", **certificate: Any) -> Server:
    def start(folder: Path, port: int) -> AbstractContextManager[object]:
        write_files(folder / "www", FILES)
        tls = certificate and nginx_certificate(folder, certificate["name"], days=certificate["days"])
        listen = f"listen {ADDRESS}:{port} {'ssl' if tls else ''}; {tls or ''}"
        return run_nginx(folder, f"root www; default_type text/html; server {{ {listen} {rules} }}")

    return start


def memcached(*options: str) -> Server:
    def start(folder: Path, port: int) -> AbstractContextManager[object]:
        write_files(folder, {"users": "operator:new\n"})
        argv = [
            require_program("memcached"),
            "-u",
            getpass.getuser(),
            "-l",
            ADDRESS,
            "-p",
            str(port),
            *options,
        ]
        return run_daemon(argv, folder, (ADDRESS, port))

    return start


def proxy_without_backend(folder: Path, port: int) -> AbstractContextManager[object]:
    forward = (f"TCP-LISTEN:{port},bind={ADDRESS},fork,reuseaddr", f"TCP:{ADDRESS}:1")
    return run_daemon([require_program("socat"), "-lf", "log", *forward], folder, (ADDRESS, port))


def snmp(community: str) -> Server:
    def start(folder: Path, port: int) -> AbstractContextManager[object]:
        write_files(folder, {"agent.conf": f"rocommunity {community}\n[snmp] persistentDir {folder}\n"})
        argv = [require_program("snmpd"), "-f", "-r", "-m", "", "-I", "-smux", "-Lf", "log", "-C"]
        ports = f"udp:{ADDRESS}:{port},tcp:{ADDRESS}:{port}"
        return run_daemon([*argv, "-c", "agent.conf", ports], folder, (ADDRESS, port))

    return start


@contextmanager
def silent_udp(_folder: Path, port: int) -> Iterator[None]:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((ADDRESS, port))
        yield


def dnsmasq(*options: str) -> Server:
    def start(folder: Path, port: int) -> AbstractContextManager[object]:
        argv = [require_program("dnsmasq"), "-d", "-C", os.devnull, "--no-resolv", "--bind-interfaces"]
        return run_daemon([*argv, "-a", ADDRESS, "-p", str(port), *options], folder, (ADDRESS, port))

    return start


def zones(records: Mapping[str, str | None], *transferable: str) -> Server:
    return lambda folder, port: run_nsd(folder, (ADDRESS, port), records, transferable)


def zone_without_tcp(tcp_server: Server) -> Server:
    """Forward UDP to a name server that allows transfers, and leave the TCP port to `tcp_server`."""

    @contextmanager
    def start(folder: Path, port: int) -> Iterator[None]:
        inner = free_port(ADDRESS)
        forward = (f"UDP4-RECVFROM:{port},bind={ADDRESS},fork", f"UDP4:{ADDRESS}:{inner}")
        argv = [require_program("socat"), "-d", "-d", "-T1", *forward]
        with (
            zones(OPEN_ZONE, HOST)(folder, inner),
            tcp_server(folder, port),
            subprocess.Popen(argv, stderr=subprocess.PIPE) as proxy,
        ):
            try:
                assert any(b"receiving on" in line for line in proxy.stderr or ())
                yield
            finally:
                proxy.kill()

    return start


def ssh(folder: Path, port: int) -> AbstractContextManager[object]:
    return run_sshd(folder, (ADDRESS, port))


def nothing(_folder: Path, _port: int) -> AbstractContextManager[object]:
    return nullcontext()


@dataclass(frozen=True)
class Weakness:
    """A weak server, and the servers that replace it, by the status that the finding must then have."""

    tool: str
    check: str
    weak: Server
    open: Mapping[str, Server]
    resolved: Mapping[str, Server]
    unreachable: Mapping[str, Server] = field(default_factory=dict)
    options: Mapping[str, object] = field(default_factory=dict)
    with_nmap: bool = False


def dot_files(rule: str) -> Server:
    return site(rf"location ~ /\. {{ {rule} }}")


def account(rule: str, rules: str = "") -> Server:
    """Serve a public front page, and apply `rule` below /account/."""
    return site(f"location = /.env {{ return 404; }} location /account/ {{ {rule} }} {LOGIN} {rules}")


def routed(route: str, upstream: str = "") -> Server:
    """Apply `route` below /account/ in a proxy that has no other leak. `upstream` configures its backend."""

    def start(folder: Path, port: int) -> AbstractContextManager[object]:
        backend = f"{ADDRESS}:{free_port(ADDRESS)}"
        location = route and f"location /account/ {{ {route.replace('BACKEND', backend)} }}"
        rules = f"location / {{ return 404; }} location = / {{ return 200 '{SHOP}'; }} {location}"
        return site(f"{rules} }} server {{ listen {backend}; {upstream}")(folder, port)

    return start


SHOP = "<title>Shop</title><a href=/account/>"
LINK = f"location = / {{ return 200 '{SHOP}'; }}"
PROXY = "proxy_pass http://BACKEND;"
API = "error_page 403 404 =404 @missing; location @missing { return 404 'No such endpoint'; }"
API += "location = /account/ { return 404; }"
NO_FILE = "location ~ env$ { return 404; }"
UNROUTED = {
    "unrouted": routed(""),
    "upstream gone": routed(f"proxy_pass http://{ADDRESS}:1; error_page 502 =404 /gone;"),
    "sent home": routed("return 302 /;"),
    "another upstream": routed("return 404 'no route';"),
}
LOGIN = "location = /login { return 200 '<title>Sign in</title><input type=password>'; }"
SESSION = "if ($cookie_session != 1) { return 302 /login; }"
SITE_OBSTACLES = {
    "maintenance with 200": site("return 200 '<title>Back soon</title>';"),
    "maintenance with 503": site("return 503;"),
    "redirect to another site": site("return 302 https://elsewhere.test/;"),
    "login on every path": site(f"location / {{ return 302 /login; }} {LOGIN}"),
    "proxy without a route": site("return 404;"),
    "default virtual host": site(
        "location / { return 404; } location = / { return 200 '<title>Hi</title>'; }"
    ),
}
SITE_FIXES = {"deleted": dot_files("return 404;"), "denied": dot_files("deny all;")}
GONE: dict[str, Server] = {"stopped": nothing, "another protocol": ssh}
SPA = """location / { try_files $uri /app; }
         location = /app { return 200 '<title>Shop</title><script></script>'; }"""
SEARCH = """default_type application/json; location = / { return 200 '{"name":"a"}'; }
            location = /_cluster/health { return 200 '{"cluster_name":"a","active_shards":1}'; }"""
DANGLING = "app CNAME gone.lab.test."
OPEN_ZONE = {HOST: ""}
TEMPLATE = {"id": "env-file", "type": "http", "path": "/.env", "word": "DB_PASSWORD"}
"""What the stand-in for nuclei looks for. It sends real requests."""

WEAKNESSES = {
    "web": Weakness(
        "webcheck",
        "exposed-env",
        site(),
        open={
            "maintenance with the same title": site("return 200 '<title>Shop</title>';"),
            "404 for the scanner": dot_files("if ($http_user_agent ~ Runlane) { return 404; }"),
            "locked": dot_files("return 423;"),
            "empty challenge": dot_files("return 202 '';"),
            "notice as text": dot_files("default_type text/plain; return 200 'Slow down';"),
            "notice as JSON": dot_files("default_type application/json; return 200 '{\"wait\":1}';"),
            "moved": site("location = /.env { return 302 /account/.env; } default_type text/plain;"),
            "redirect of dot files": dot_files("return 302 https://challenge.test/;"),
        },
        resolved={"sent home": dot_files("return 302 /;")},
        unreachable=GONE,
    ),
    "single-page application": Weakness(
        "webcheck",
        "exposed-env",
        site(SPA),
        open={"maintenance with the same title": site("return 200 '<title>Shop</title>';")},
        resolved={"deleted": site(SPA.replace("$uri", "/none"))},
    ),
    "web behind a proxy": Weakness(
        "webcheck",
        "exposed-env",
        routed(PROXY),
        open=UNROUTED,
        resolved={"deleted": routed(PROXY, NO_FILE), "denied": routed("deny all;")},
    ),
    "API behind a proxy": Weakness(
        "webcheck", "exposed-env", routed(PROXY, API), UNROUTED, {"deleted": routed(PROXY, API + NO_FILE)}
    ),
    "plain directory": Weakness(
        "webcheck", "exposed-env", routed("index none;"), open={}, resolved={"removed": routed("")}
    ),
    "web with a session": Weakness(
        "webcheck",
        "exposed-env",
        account(SESSION),
        open={
            f"expired with {rule}": account(f"return {rule};")
            for rule in ("302 /login", "302 /", "401", "403")
        },
        resolved={
            name: account(SESSION, f"location = /account/.env {{ {rule}; }}")
            for name, rule in (("deleted", "return 404"), ("denied", "deny all"))
        },
        options={"headers": {"Cookie": "session=1"}},
    ),
    "web without a login": Weakness(
        "webcheck",
        "elasticsearch-no-auth",
        site(SEARCH),
        open=SITE_OBSTACLES
        | {
            "ban": site("deny all;"),
            "ban by a gateway": site("default_type application/json; return 403 '{}';"),
        },
        resolved={"password": site("auth_basic a; auth_basic_user_file none;")},
    ),
    "protocol that denies by disconnecting": Weakness(
        "netcheck",
        "memcached-no-auth",
        memcached(),
        open={},
        resolved={"password": memcached("-Y", "users")},
        unreachable={"proxy without a backend": proxy_without_backend},
    ),
    "TLS": Weakness(
        "netcheck",
        "tls-expired",
        site(name=HOST, days=-1),
        open={
            "rejected handshake": site("ssl_reject_handshake on;", name=HOST, days=-1),
            "proxy without a backend": proxy_without_backend,
        },
        resolved={"renewed": site(name=HOST, days=90), "wildcard": site(name="*.lab.test", days=90)},
        unreachable=GONE | {"plain HTTP": site()},
    ),
    "TLS for another name": Weakness(
        "netcheck",
        "tls-expired",
        site(name="other.test", days=-1),
        open={"default certificate": site(name="proxy.test", days=90)},
        resolved={"renewed": site(name="other.test", days=90), "corrected": site(name=HOST, days=90)},
    ),
    "UDP": Weakness(
        "udpcheck",
        "snmp-default-community",
        snmp("public"),
        open={"silence": silent_udp},
        resolved={"new community": snmp("secret")},
        options={"default_logins": True},
        unreachable={"stopped": nothing},
    ),
    "open resolver": Weakness(
        "udpcheck",
        "dns-open-resolver",
        dnsmasq("--address=/#/"),
        open={"no upstream": dnsmasq()},
        resolved={"no recursion": zones(OPEN_ZONE)},
    ),
    "DNS alias": Weakness(
        "dnscheck",
        "stale-cname",
        zones({"lab.test": DANGLING}),
        open={
            "SERVFAIL": zones({"lab.test": None}),
            "REFUSED": zones({"other.test": ""}),
            "invented addresses": zones({"lab.test": f"{DANGLING}\n* A 192.0.2.1"}),
            "sinkhole zone": zones({HOST: "@ A 192.0.2.1"}),
        },
        resolved={
            "repointed": zones({"lab.test": "app CNAME ns1"}),
            "address": zones({"lab.test": "app A 192.0.2.1"}),
            "null address": zones({"lab.test": "app A 0.0.0.0"}),
        },
    ),
    "mail policy": Weakness(
        "dnscheck",
        "spf-allows-anyone",
        zones({"lab.test": 'app TXT "v=spf1 +all"'}),
        open={"SERVFAIL": zones({"lab.test": None})},
        resolved={
            "restricted": zones({"lab.test": 'app TXT "v=spf1 -all"'}),
            "deleted": zones({"lab.test": ""}),
        },
    ),
    "proxy's path": Weakness(
        "webcheck",
        "proxy-path-traversal",
        site(f"{LINK} location /account {{ alias www/account/; }}"),
        open={"maintenance": site("return 200 '<title>Back soon</title>';"), "unlinked": site()},
        resolved={"slash": site(f"{LINK} location /account/ {{ alias www/account/; }}")},
    ),
    "DNS zone": Weakness(
        "dnscheck",
        "open-zone-transfer",
        zones(OPEN_ZONE, HOST),
        open={
            "SERVFAIL": zones({HOST: None}),
            "closed TCP port": zone_without_tcp(nothing),
            "proxy without a backend": zone_without_tcp(proxy_without_backend),
        },
        resolved={"restricted": zones(OPEN_ZONE), "deleted": zones({"lab.test": ""})},
    ),
    "nmap beside the built-in check": Weakness(
        "webcheck", "exposed-git", site(), SITE_OBSTACLES, SITE_FIXES, GONE, with_nmap=True
    ),
    # A program that is blocked is as silent as one that finds nothing, so it verifies no fix.
    "nmap": Weakness("nmapcheck", "exposed-git", site(), {"deleted": SITE_FIXES["deleted"]}, {}, GONE),
    "nuclei": Weakness("nuclei", "env-file", site(), {"deleted": SITE_FIXES["deleted"]}, {}),
}
VERDICTS = {"open": "not_seen", "resolved": "fixed", "unreachable": "not_seen"}
PROBES = {"netcheck": netcheck, "udpcheck": udpcheck, "dnscheck": dnscheck, "webcheck": webcheck}
Results = dict[str, tuple[list[Any], ProbeResult]]


async def scan(launcher: Launcher, weakness: Weakness, folder: Path, port: int, earlier: Results) -> Results:
    """Run the weakness's tool after the probes that it needs, with the details that a run would pass on."""
    target: dict[str, Any] = {"host": HOST, "address": ADDRESS, "port": port}
    options, results = dict(weakness.options), {}
    if weakness.tool == "dnscheck":
        options["resolver"] = f"{ADDRESS}:{port}"
    elif weakness.tool != "udpcheck":
        results["portprobe"] = await run_job(portprobe.run_job, target, ports=port)
        for record in (*earlier.get("portprobe", [[]])[0], *results["portprobe"][0]):
            target |= {name: record[name] for name in ("service", "tls") if record.get(name) is not None}
        if target.get("service") == "http":
            results["webprobe"] = await run_job(webprobe.run_job, target | {"was_web": True}, **options)
        elif weakness.tool == "webcheck":
            return results
    found = earlier.get(weakness.tool, [[]])[0]
    target["known_findings"] = [f"{each['check']} {each.get('url') or ''}".strip() for each in found]
    if weakness.tool == "nuclei":
        install(folder, templates=[TEMPLATE])
        if target.get("service") == "http":
            target["url"] = f"{'https' if target.get('tls') else 'http'}://{HOST}:{port}/"
        return results | {"nuclei": await run_program(launcher, "nuclei", folder, target, options)}
    if weakness.tool == "nmapcheck" or weakness.with_nmap:
        require_program("nmap")
        results["nmapcheck"] = await run_program(launcher, "nmapcheck", folder, target, {})
    if weakness.tool == "nmapcheck":
        return results
    if "headers" in options:  # No link leads to this file.
        target["known_findings"] = [f"{weakness.check} http://{HOST}:{port}/account/.env"]
    probe = PROBES[weakness.tool].run_job
    return results | {weakness.tool: await run_job(probe, target, only=[weakness.check], **options)}


async def run_program(
    launcher: Launcher, tool: str, folder: Path, target: dict[str, Any], options: Mapping[str, object]
) -> tuple[list[Any], ProbeResult]:
    jobs = (ClaimedJob("1", 1, target | {"kind": "service"}),)
    async with serve_dns({HOST: {"A": [ADDRESS]}}) as dns:
        options = {**options, "allow": LOOPBACK, "resolver": dns.address}
        spec = BatchSpec(TOOLS[tool], jobs, options, f"test/{uuid4()}", ScanLimits())
        host = ProgramHost(launcher, folder / "work", {"nuclei": str(folder / "nuclei")})
        done = (await program_batches.run(create_program_batch(host, ADAPTERS[tool], spec)))["1"]
    result = ProbeResult(
        error=done.error, complete=done.complete, reachable=done.reachable, coverage=done.coverage
    )
    return list(map(json.loads, done.records)), result


async def merge_run(
    inventory: MergeHarness, results: Results, minute: int, retest: UUID | None = None
) -> None:
    run_id = await inventory.add_run()
    await inventory.pool.execute(
        """UPDATE job_histories SET rescan_of = $2, created_at = $3, closed_at = $3, status = 'completed'
           WHERE id = $1""",
        *(run_id, retest, at(minute - 0.5)),
    )
    for tool, (records, done) in results.items():
        services = await inventory.rows("SELECT id FROM asset_services WHERE workspace_id = $1")
        fields = {
            name: getattr(done, name) for name in ("coverage", "complete", "reachable", "reason", "error")
        }
        fields |= {"tool_id": tool, "run_id": run_id, "service_id": services[0]["id"] if services else None}
        if tool == "udpcheck":  # A check counts as tried only if the options of its job select it.
            with_job = await insert_pending_run(inventory.pool, inventory.workspace_id, 1)
            select = "UPDATE run_steps SET config = $2 WHERE run_id = $1"
            await inventory.pool.execute(select, with_job, WEAKNESSES["UDP"].options)
            fields["job_id"] = await inventory.pool.fetchval(
                "SELECT id FROM jobs WHERE run_id = $1", with_job
            )
        job = inventory.job(TOOLS[tool].category, *records, minute=minute, **fields)
        await inventory.merge(TOOLS[tool].category, job)


@pytest.mark.parametrize(
    ("name", "change", "status"),
    [
        (name, change, status)
        for name, weakness in WEAKNESSES.items()
        for status in VERDICTS
        for change in getattr(weakness, status)
    ],
)
async def test_only_a_real_fix_resolves_a_finding(
    merge_harness: MergeHarness, launcher: Launcher, tmp_path: Path, name: str, change: str, status: str
) -> None:
    weakness, port = WEAKNESSES[name], free_port(ADDRESS)
    states: list[Results] = []
    for number, server in enumerate((weakness.weak, getattr(weakness, status)[change])):
        folder = tmp_path / str(number)
        folder.mkdir()
        with server(folder, port):
            states.append(await scan(launcher, weakness, folder, port, states[0] if states else {}))
    before, after = states
    scanned, retested = merge_harness, await MergeHarness.create(merge_harness.pool)
    for inventory in (scanned, retested):
        await merge_run(inventory, before, 1)
    finding = "SELECT * FROM vulnerabilities WHERE workspace_id = $1 ORDER BY url LIMIT 1"
    finding_id = (await retested.row(finding))["id"]

    for minute in (2, 3):
        await merge_run(scanned, after, minute)
    await merge_run(retested, after, 2, finding_id)

    for inventory in (scanned, retested):
        row = await inventory.row(finding)
        assert row["status"] == ("resolved" if status == "resolved" else "open"), row["status_reason"]
    async with retested.pool.acquire() as conn:
        retest = await get_retest(conn, retested.workspace_id, finding_id)
    assert retest is not None
    assert retest.result == VERDICTS[status]
    assert retest.detail == row["status_reason"]


SCAN_BEHIND_FIREWALL = """
import asyncio, json, sys
from runlane.scanning.probes import portprobe
from tests.support.scanner.probe_servers import run_job
target = {"host": sys.argv[1], "address": sys.argv[1]}
_, done = asyncio.run(run_job(portprobe.run_job, target, ports="81-83", allow=[sys.argv[1]]))
print(json.dumps(done.coverage))
"""


@pytest.mark.parametrize(("program", "address"), [("iptables", "127.0.0.1"), ("ip6tables", "::1")])
def test_port_that_a_firewall_rejects_is_not_closed(program: str, address: str) -> None:
    rule = f"{require_program(program)} -A INPUT -p tcp --dport 82 -j REJECT"
    setup = f"{require_program('ip')} link set lo up && {rule}"
    isolate = [require_program("unshare"), "--net", "sh", "-c"]
    if os.geteuid() or subprocess.run([*isolate, setup], check=False).returncode:
        pytest.skip("A network namespace with a firewall is not available.")

    output = subprocess.check_output(
        [*isolate, f'{setup} && "$0" -c "$1" "$2"', sys.executable, SCAN_BEHIND_FIREWALL, address]
    )

    assert json.loads(output)["inconclusive"] == "82"
