"""Default scans of MariaDB, TigerVNC and nginx under several names and addresses, in a network namespace.

The module runs itself in the namespace, where it scans the zone and then the servers' range.
"""

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.scan.hosts import NETWORK, ZONE, Host, prepare_namespace, start_resolver, wait_for_servers
from runlane.cli.client import ApiClient
from runlane.cli.platform import PlatformOptions, open_platform
from tests.e2e.test_real_programs import run_command, run_isolated

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ONE, TEN = "127.20.0.16", "127.20.0.17"
NODES = ["127.20.0.18", "127.20.0.19", "127.20.0.20"]
NAMES = [f"db{number}.{ZONE}" for number in range(10)]
LOGINS = {"MariaDB": "Access denied for user", "TigerVNC": "Client needs protocol version"}
"""What each server logs for a login attempt."""


def start_database(folder: Path, address: str) -> Host:
    host = Host(address, address, folder / address)
    options = "--no-defaults --user=root --datadir=$DIR/data --skip-name-resolve --innodb-log-file-size=8M"
    host.run(f"mariadb-install-db {options} --skip-test-db")
    host.write("users.sql", "GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '$PASSWORD';")
    options += " --bind-address=$ADDRESS --socket=socket --init-file=$DIR/users.sql"
    host.serve(f"mariadbd {options}", {3306: "mysql"})
    # TigerVNC would refuse all but five connections, which would hide how many there are.
    options = "-nolock -nolisten unix -interface $ADDRESS -rfbport 5900 -SecurityTypes None -UseBlacklist=0"
    host.serve(f"Xtigervnc :{address.rpartition('.')[2]} {options}", {5900: "vnc"})
    return host


def start_node(folder: Path, number: int) -> Host:
    """Serve all sites. Only the one with this node's number leaks its repository here."""
    host = Host(NODES[number], NODES[number], folder / NODES[number])
    for site in ("clean", "weak"):
        host.write(f"{site}/index.html", "<title>Shop</title>")
    host.write("weak/.git/HEAD", "ref: refs/heads/main")
    host.write(
        "nginx.conf",
        f"""
        events {{}}
        http {{
          access_log off;
          server {{ listen $ADDRESS:80; root clean; }}
          server {{ listen $ADDRESS:80; root weak; server_name site{number}.{ZONE}; }}
        }}
        """,
    )
    host.serve("nginx -p $DIR -c nginx.conf -e stderr -g 'daemon off; pid nginx.pid;'", {80: "http"})
    return host


async def run_scans(folder: Path) -> dict[str, Any]:
    hosts = [start_database(folder, address) for address in (ONE, TEN)]
    hosts += [start_node(folder, number) for number in range(len(NODES))]
    records = [f"single A {ONE}", *(f"{name}. A {TEN}" for name in NAMES[:5])]
    records += [f"{name}. CNAME db0" for name in NAMES[5:]]
    records += [f"site{number} A {address}" for number in range(len(NODES)) for address in NODES]
    wait_for_servers([*hosts, start_resolver(folder, records)])
    os.environ.update(RUNLANE_STATE_DIR=str(folder / "state"), RUNLANE_WORKER_TOOLSETS="probe=8,nmap=2")
    async with open_platform(PlatformOptions(folder / "state", (NETWORK,)), os.environ) as platform:
        with ApiClient(platform.profile) as client:
            await run_command("scan", ZONE, "--ports", "80,3306,5900")
            logs = {each.address: (each.folder / "log").read_text(errors="replace") for each in hosts}
            by_name = list(client.items("/v1/findings"))
            await run_command("scan", f"{ONE}/31", "--ports", "3306,5900")
            return {"logs": logs, "by_name": by_name, "by_both": list(client.items("/v1/findings"))}


@pytest.fixture(scope="module")
def results() -> Any:
    return run_isolated(__name__, "nginx", "nsd", "nmap", "mariadbd", "Xtigervnc")


@pytest.mark.parametrize("server", LOGINS)
def test_ten_names_cause_no_more_logins_than_one(results: Any, server: str) -> None:
    one, ten = (results["logs"][address].count(LOGINS[server]) for address in (ONE, TEN))

    assert 0 < ten <= one


def test_service_has_one_finding_that_lists_its_names(results: Any) -> None:
    found = {each["addresses"][0]: each["hosts"] for each in results["by_name"] if each["port"] == 5900}

    assert found == {ONE: [f"single.{ZONE}"], TEN: NAMES}


def test_scan_of_the_addresses_adds_no_finding(results: Any) -> None:
    before, after = ({each["id"]: each["hosts"] for each in results[key]} for key in ("by_name", "by_both"))

    assert set(after) == set(before)
    assert [TEN, *NAMES] in after.values()


def test_weak_node_is_found_whichever_address_it_has(results: Any) -> None:
    found = [
        (each["host"], each["addresses"]) for each in results["by_name"] if each["check_id"] == "exposed-git"
    ]

    assert sorted(found) == [(f"site{number}.{ZONE}", [address]) for number, address in enumerate(NODES)]


if __name__ == "__main__":
    root = Path(sys.argv[1])
    prepare_namespace(root)
    (root / "results.json").write_text(json.dumps(asyncio.run(run_scans(root))))
