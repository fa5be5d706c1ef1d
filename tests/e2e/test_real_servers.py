"""`runlane scan` against real nginx, NSD, OpenSSH and Valkey, with nmap as the reference for open ports.

All tests share four scans: a baseline, two after the servers change, and one after the changes are undone.
"""

import asyncio
import json
import os
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from runlane.local.embedded.fork_server import ForkServer
from runlane.local.lab.network import has_ipv6_loopback
from tests.e2e.installation import LARGER_BATCHES, Installation, open_installation
from tests.support.servers.certificates import AUTHORITY_PEM, nginx_certificate
from tests.support.servers.daemons import require_program, run_nsd, run_sshd, run_valkey
from tests.support.servers.nginx import run_nginx, write_files

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ZONE, OPEN_ZONE = "example.test", "open.test"
NETWORK = f"127.40.{os.getpid() % 256}"
LABELS = (
    "ns1",
    "www",
    "busy",
    "single",
    "retired",
    "old",
    "mail",
    "db",
    "multi",
    "second",
    "printer",
    "moved",
    "stage",
)
ADDRESS = {label: f"{NETWORK}.{number}" for number, label in enumerate(LABELS, 1)}
HTTP, ADMIN, HTTPS, REJECTING, SSH, REDIS, DNS, PRINTER = (
    14080,
    14081,
    14443,
    14444,
    14022,
    14379,
    14053,
    9106,
)
IPV6_PORT = 15_000 + os.getpid() % 256
PORTS = ",".join(map(str, (HTTP, ADMIN, HTTPS, REJECTING, SSH, REDIS, PRINTER, IPV6_PORT)))
HAS_IPV6 = has_ipv6_loopback()

FILES = {
    "www/index.html": '<title>Home</title><a href="/files/">Files</a><a href="/logout">Leave</a>'
    f'<a href="http://linked.{ZONE}/">Unlisted</a>',
    "www/files/notes.txt": "Notes",
    "www/.env": 'DB_PASSWORD=hunter2\nKEY="first\nsecond"\n',
    "git/index.html": "<title>Repository</title>",
    "git/.git/HEAD": "0123456789" * 4 + "\n",
    "clean/index.html": "<title>Clean</title>",
}
HEADERS = """
    add_header Content-Security-Policy "frame-ancestors 'none'"; add_header X-Content-Type-Options nosniff;
    add_header Referrer-Policy no-referrer; add_header Strict-Transport-Security max-age=31536000;
"""

UNCHANGED_FINDINGS = {
    f"exposed-git http://moved.{ZONE}:{HTTP}/.git/HEAD",  # moved to another site, which proves no fix
    f"exposed-git http://busy.{ZONE}:{HTTP}/.git/HEAD",  # rate limited during the rescans
    f"exposed-git http://multi.{ZONE}:{ADMIN}/.git/HEAD",  # on the second address
    f"exposed-git http://alias.{ZONE}:{ADMIN}/.git/HEAD",
    f"exposed-git http://flaky.{ZONE}:{HTTP}/.git/HEAD",  # SERVFAIL during the rescans
    f"open-zone-transfer {OPEN_ZONE}",
    *(f"{check} {zone}" for check in ("dmarc-missing", "spf-missing") for zone in (ZONE, OPEN_ZONE)),
}
UNSEEN_FINDINGS = {
    f"exposed-git http://www.{ZONE}:{ADMIN}/.git/HEAD",  # port closed
    f"exposed-git http://single.{ZONE}:{HTTP}/.git/HEAD",  # the host's only port closed
    f"exposed-git http://retired.{ZONE}:{HTTP}/.git/HEAD",  # name deleted, no transfer
    f"exposed-git http://legacy.{ZONE}:{HTTP}/.git/HEAD",  # the alias's target deleted
    f"exposed-git http://retired.{OPEN_ZONE}:{HTTP}/.git/HEAD",  # name missing from the transfer
    f"exposed-git http://stage.{ZONE}:{HTTP}/.git/HEAD",  # OpenSSH took over the port
}
FIXED_FINDINGS = {
    f"exposed-env http://www.{ZONE}:{HTTP}/.env",
    f"directory-listing http://www.{ZONE}:{HTTP}/files/",
    f"missing-security-headers http://www.{ZONE}:{HTTP}/",
    f"tls-expired old.{ZONE}:{HTTPS}",
    f"tls-self-signed old.{ZONE}:{HTTPS}",
    f"tls-obsolete-version old.{ZONE}:{HTTPS}",
    f"tls-expiring mail.{ZONE}:{HTTPS}",
    f"tls-name-mismatch mail.{ZONE}:{HTTPS}",
    f"redis-no-auth db.{ZONE}:{REDIS}",
    f"stale-cname shop.{ZONE}",
    f"open-zone-transfer {ZONE}",
}
OLD_FINDINGS = UNCHANGED_FINDINGS | UNSEEN_FINDINGS | FIXED_FINDINGS
NEW_FINDINGS = {f"stale-cname legacy.{ZONE}"}
SHARED_FINDINGS = [
    [f"alias.{ZONE}", f"multi.{ZONE}"],
    [f"busy.{ZONE}", f"flaky.{ZONE}"],
    [f"legacy.{ZONE}", f"moved.{ZONE}", f"retired.{ZONE}", f"retired.{OPEN_ZONE}"],
]
LOCATIONS = """
SELECT check_id || ' ' || coalesce(l.url, concat_ws(':', a.value, l.port)),
  CASE WHEN v.status = 'open' THEN l.status ELSE v.status END
FROM vulnerabilities v JOIN finding_locations l ON l.finding_id = v.id JOIN assets a ON a.id = l.asset_id
WHERE upgrade IS NULL
"""
"""The status of each finding on each of its hosts."""


def host_addresses(*, changed: bool) -> dict[str, list[str]]:
    """Return the addresses of each name that has address records and may be scanned."""
    labels = ("www", "busy", "single", "old", "mail", "db", "printer", "stage")
    hosts = {f"{label}.{ZONE}": [ADDRESS[label]] for label in labels}
    hosts[f"multi.{ZONE}"] = [ADDRESS["multi"], ADDRESS["second"], *(["::1"] if HAS_IPV6 else [])]
    hosts[f"moved.{ZONE}"] = [ADDRESS["moved" if changed else "retired"]]
    if not changed:
        hosts |= {f"retired.{zone}": [ADDRESS["retired"]] for zone in (ZONE, OPEN_ZONE)}
    return hosts


def build_zones(*, changed: bool) -> dict[str, str | None]:
    zones = {
        ZONE: f"""
            intranet A 127.41.0.1
            alias CNAME multi
            legacy CNAME retired
            {"" if changed else "flaky CNAME busy"}
            shop CNAME {"ns1" if changed else "gone"}.{OPEN_ZONE}.
        """,
        OPEN_ZONE: "",
    }
    for host, addresses in host_addresses(changed=changed).items():
        for address in addresses:
            zones[host.partition(".")[2]] += f"{host}. {'AAAA' if ':' in address else 'A'} {address}\n"
    return {**zones, **({f"flaky.{ZONE}": None} if changed else {})}


def build_nginx_config(folder: Path, *, changed: bool) -> str:
    servers = {
        ("retired", HTTP): "root git;",
        ("moved", HTTP): "",
        ("multi", HTTP): "try_files $uri /index.html;",
        ("second", ADMIN): "root git;",
        ("old", REJECTING): "ssl_reject_handshake on;",
    }
    if changed:
        servers |= {
            ("www", HTTP): r"root www; location ~ /\. { deny all; }",
            ("busy", HTTP): "return 429;",
            ("old", HTTPS): nginx_certificate(folder, f"old.{ZONE}"),
            ("mail", HTTPS): nginx_certificate(folder, f"*.{ZONE}") + "return 444;",
        }
    else:
        servers |= {
            ("www", HTTP): "root www; autoindex on; add_header X-Powered-By PHP/5.6.40;",
            ("www", ADMIN): "root git;",
            ("busy", HTTP): "root git;",
            ("single", HTTP): "root git;",
            ("stage", HTTP): "root git;",
            ("old", HTTPS): nginx_certificate(folder, f"old.{ZONE}", days=-1, self_signed=True)
            + "ssl_protocols TLSv1 TLSv1.2; ssl_ciphers DEFAULT:@SECLEVEL=0;",
            ("mail", HTTPS): nginx_certificate(folder, "elsewhere.test", days=3) + "return 444;",
        }
    blocks = [
        f"server {{ listen {ADDRESS[label]}:{port} {'ssl' if 'ssl_' in text else ''}; {text} }}"
        for (label, port), text in servers.items()
    ]
    if HAS_IPV6:
        blocks.append(f"server {{ listen [::1]:{IPV6_PORT}; }}")
    return "\n".join([HEADERS, "root clean; ssl_protocols TLSv1.2 TLSv1.3;", *blocks])


@contextmanager
def run_servers(folder: Path, *, changed: bool) -> Iterator[None]:
    write_files(folder, FILES)
    transferable = {OPEN_ZONE} if changed else {ZONE, OPEN_ZONE}
    with ExitStack() as stack:
        stack.enter_context(
            run_nsd(folder, (ADDRESS["ns1"], DNS), build_zones(changed=changed), transferable)
        )
        stack.enter_context(run_nginx(folder, build_nginx_config(folder, changed=changed)))
        stack.enter_context(run_sshd(folder, (ADDRESS["db"], SSH)))
        if changed:
            stack.enter_context(run_sshd(folder / "stage", (ADDRESS["stage"], HTTP)))
        stack.enter_context(
            run_valkey(folder, (ADDRESS["db"], REDIS), "--requirepass", "x" if changed else "")
        )
        yield


def scan_with_nmap(*, changed: bool) -> set[str]:
    """Return every open `host:port` according to nmap."""
    hosts = host_addresses(changed=changed)
    for alias, target in {"alias": "multi", "flaky": "busy", "legacy": "retired"}.items():
        hosts[f"{alias}.{ZONE}"] = hosts.get(f"{target}.{ZONE}", [])
    argv = [require_program("nmap"), "--unprivileged", "-sT", "-Pn", "-n", "-p", PORTS, "-oG", "-"]
    output = subprocess.check_output([*argv, *ADDRESS.values()], text=True)
    if HAS_IPV6:
        output += subprocess.check_output([*argv, "-6", "::1"], text=True)
    ports = dict(re.findall(r"Host: (\S+) .*Ports: (.*)", output))
    return {
        f"{host}:{port}"
        for host, addresses in hosts.items()
        for address in addresses
        for port in re.findall(r"(\d+)/open/", ports[address])
    }


@dataclass(frozen=True)
class Snapshot:
    """A scan's report, the inventory after it, and nginx's log since its last start."""

    report: dict[str, Any]
    assets: set[str]
    services: dict[str, Any]
    urls: set[str]
    findings: dict[str, str]
    nmap: set[str]
    access_log: str

    def with_status(self, status: str) -> set[str]:
        return {finding for finding, actual in self.findings.items() if actual == status}

    def not_scanned(self, step: str, reason: str) -> set[str]:
        gaps = [
            gap for gap in self.report["summary"]["gaps"] if (gap["step_id"], gap["reason"]) == (step, reason)
        ]
        return {subject["subject"].split()[0] for gap in gaps for subject in gap["subjects"]}


@dataclass(frozen=True)
class Scans:
    baseline: Snapshot
    first_rescan: Snapshot
    second_rescan: Snapshot
    reverted: Snapshot
    printed: list[bytes]


async def scan(installation: Installation, folder: Path, *, changed: bool) -> Snapshot:
    report, authority = folder / "report.json", folder / "authority.pem"
    authority.write_text(AUTHORITY_PEM)
    # The certificates' issuer is trusted by the workspace or by the run, in turn.
    await installation.pool.execute(
        "UPDATE workspaces SET authorities = $1", AUTHORITY_PEM if changed else ""
    )
    await installation.command(
        "scan",
        "--no-external",
        *(() if changed else ("--trust-ca", str(authority))),
        *(ZONE, OPEN_ZONE, f"typo.{OPEN_ZONE}", "--ports", PORTS, "--report", str(report)),
        *("--allow", f"{NETWORK}.0/24", "--allow", "::1/128", "--resolver", f"{ADDRESS['ns1']}:{DNS}"),
    )
    items, locations = installation.api.items, await installation.pool.fetch(LOCATIONS)
    return await asyncio.to_thread(
        lambda: Snapshot(
            report=json.loads(report.read_text()),
            assets={str(row["value"]) for row in items("/v1/hosts")},
            services={f"{row['host']}:{row['port']}": row for row in items("/v1/services?per_host=true")},
            urls={str(row["url"]) for row in items("/v1/urls")},
            findings={row[0]: row[1] for row in locations},
            nmap=scan_with_nmap(changed=changed),
            access_log=(folder / "access.log").read_text(),
        )
    )


def read_connections(listener: socket.socket) -> Iterator[bytes]:
    listener.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            with listener.accept()[0] as connection, suppress(ConnectionResetError):
                yield connection.recv(1_024)


@pytest.fixture(scope="module")
async def scans(tmp_path_factory: pytest.TempPathFactory, fork_server: ForkServer | None) -> Scans:
    for program in ("nginx", "nsd", "sshd", "nmap"):
        require_program(program)
    snapshots = []
    with socket.create_server((ADDRESS["printer"], PRINTER)) as printer:
        async with open_installation(
            tmp_path_factory.mktemp("real"), LARGER_BATCHES, scenario="small", fork_server=fork_server
        ) as installation:
            for changed in (False, True, True, False):
                folder = tmp_path_factory.mktemp("servers")
                with run_servers(folder, changed=changed):
                    snapshots.append(await scan(installation, folder, changed=changed))
            await installation.assert_at_rest(*(UUID(each.report["run"]["id"]) for each in snapshots))
        baseline, first, second, reverted = snapshots
        return Scans(baseline, first, second, reverted, list(read_connections(printer)))


def test_baseline_has_no_false_or_missing_finding(scans: Scans) -> None:
    expected = OLD_FINDINGS

    assert scans.baseline.findings == dict.fromkeys(expected, "open")
    rows = scans.baseline.report["findings"]
    reported = [
        f"{row['check_id']} {row['location'].replace(row['host'], host)}"
        for row in rows
        for host in row["hosts"]
    ]
    assert sorted(reported) == sorted(expected)
    assert sorted(row["hosts"] for row in rows if row["host_count"] > 1) == SHARED_FINDINGS


def test_one_absence_resolves_nothing(scans: Scans) -> None:
    assert scans.first_rescan.with_status("open") == OLD_FINDINGS | NEW_FINDINGS


def test_second_absence_resolves_exactly_the_fixed_findings(scans: Scans) -> None:
    assert scans.second_rescan.with_status("open") == UNCHANGED_FINDINGS | UNSEEN_FINDINGS | NEW_FINDINGS
    assert scans.second_rescan.with_status("resolved") == FIXED_FINDINGS


def test_one_scan_reopens_everything(scans: Scans) -> None:
    assert scans.reverted.with_status("open") == OLD_FINDINGS | NEW_FINDINGS
    assert scans.reverted.urls == scans.baseline.urls


@pytest.mark.parametrize("name", ["baseline", "second_rescan", "reverted"])
def test_open_ports_equal_those_of_nmap(scans: Scans, name: str) -> None:
    snapshot = getattr(scans, name)

    assert set(snapshot.services) == snapshot.nmap


def test_only_names_that_do_not_exist_are_gone(scans: Scans) -> None:
    gone = {f"retired.{ZONE}", f"retired.{OPEN_ZONE}", f"typo.{OPEN_ZONE}", f"linked.{ZONE}"}

    assert scans.second_rescan.assets == scans.baseline.assets - gone


def test_address_of_a_deleted_name_gets_no_more_requests(scans: Scans) -> None:
    assert "retired." in scans.baseline.access_log
    assert "retired." not in scans.first_rescan.access_log + scans.second_rescan.access_log


def test_removed_technology_is_no_longer_listed(scans: Scans) -> None:
    assert "PHP" in str(scans.baseline.services[f"www.{ZONE}:{HTTP}"]["technologies"])
    assert "PHP" not in str(scans.second_rescan.services[f"www.{ZONE}:{HTTP}"]["technologies"])


def test_rate_limited_site_keeps_its_urls(scans: Scans) -> None:
    assert f"http://busy.{ZONE}:{HTTP}/" in scans.second_rescan.urls
    assert scans.second_rescan.not_scanned("findings", "rate_limited") == {f"busy.{ZONE}:{HTTP}"}


def test_summary_names_the_hosts_that_were_not_scanned(scans: Scans) -> None:
    assert scans.baseline.not_scanned("ports", "out_of_scope") == {f"intranet.{ZONE}"}
    assert scans.baseline.not_scanned("subdomains", "unresolved") == {f"typo.{OPEN_ZONE}", f"linked.{ZONE}"}
    assert scans.baseline.not_scanned("ports", "found_late") == set()


def test_port_that_changes_protocol_shows_only_the_current_service(scans: Scans) -> None:
    location = f"stage.{ZONE}:{HTTP}"
    ssh, web = scans.second_rescan.services[location], scans.reverted.services[location]
    changes = scans.first_rescan.report["diff"]["changes"]

    assert (ssh["product"], ssh["url"], ssh["title"], ssh["technologies"]) == ("OpenSSH", None, None, [])
    assert (web["product"], web["cpe"], web["title"]) == (None, [], "Repository")
    assert [(row["change"], row["kind"]) for row in changes if location in row["location"]] == [
        ("changed", "service"),
        ("gone", "finding"),
    ]


@pytest.mark.parametrize("name", ["baseline", "first_rescan", "second_rescan", "reverted"])
def test_no_job_fails_and_no_record_is_rejected(scans: Scans, name: str) -> None:
    summary = getattr(scans, name).report["summary"]

    assert {gap["status"] for gap in summary["gaps"]} == {"completed", "skipped"}
    assert summary["rejected_records"] == 0


def test_openssh_is_identified(scans: Scans) -> None:
    ssh = scans.baseline.services[f"db.{ZONE}:{SSH}"]

    assert (ssh["product"], ssh["cpe"]) == ("OpenSSH", [f"cpe:/a:openbsd:openssh:{ssh['version']}"])
    assert ssh["banner"].split()[0] == f"SSH-2.0-OpenSSH_{ssh['version']}"


def test_tls_is_recorded_without_an_http_response(scans: Scans) -> None:
    rejecting = scans.baseline.services[f"old.{ZONE}:{REJECTING}"]

    assert (rejecting["is_tls"], rejecting["url"]) == (True, None)
    assert scans.baseline.services[f"mail.{ZONE}:{HTTPS}"]["tls"]["subject_cn"] == "elsewhere.test"


def test_scans_neither_print_nor_log_out_nor_store_secrets(scans: Scans) -> None:
    assert set(scans.printed) == {b""}
    assert "/logout" not in scans.baseline.access_log
    assert "hunter2" not in json.dumps(scans.baseline.report)
