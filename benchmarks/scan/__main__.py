"""Compares Runlane with bare nmap and httpx on real servers, in a network namespace with only loopback."""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from benchmarks import cpu, docs, publishing
from benchmarks.report import Bound
from benchmarks.scan import estate, rendering
from benchmarks.scan.hosts import (
    ISOLATE,
    NETWORK,
    RESOLVER,
    ZONE,
    Host,
    prepare_namespace,
    start_resolver,
    wait_for_servers,
)
from benchmarks.scan.scanners import run_httpx, run_nmap, run_runlane, start_runlane
from benchmarks.scan.scoring import (
    SERVICE_COUNT,
    WEAKNESSES,
    ScanResults,
    count_protocols,
    list_false,
    list_missed,
)
from benchmarks.scan.state import list_changes, take_snapshot
from runlane.scanning.tools.adapters.nmap_scripts import SERVICE_SCRIPTS, TLS_SCRIPTS
from runlane.scanning.tools.portlists import format_ports, parse_ports

SHARED_NAMES: Final = 2_000

_PORTS: Final = format_ports(parse_ports(None))
_SCRIPTS: Final = ",".join(chain(*SERVICE_SCRIPTS.values(), TLS_SCRIPTS, ["http-default-accounts"]))
_DARK_HOSTS: Final = {f"127.23.0.{n}": [port] for n, port in enumerate((22, 80, 3000, 8080, 9090), 100)}
_FILTERED, _LIMITED, _SHARED = "127.24.0.1", "127.24.0.2", "127.24.0.3"
_OPEN_PORTS: Final = _DARK_HOSTS | {
    _FILTERED: [80, 44_300], _LIMITED: [80, 3000, 5000, 8000, 8080, 9090], _SHARED: [80],
}  # fmt: skip
_ACCEPTED: Final = ", ".join(f"{ip} . {port}" for ip, ports in _OPEN_PORTS.items() for port in ports)
_FIREWALL: Final = f"""
table ip estate {{
  counter requests {{}}
  chain input {{
    type filter hook input priority filter
    ip daddr {NETWORK} ip saddr 127.0.0.1 counter name requests
    ip daddr {_LIMITED} tcp flags syn limit rate over 20/second burst 10 packets drop
    ip daddr . tcp dport {{ {_ACCEPTED} }} accept
    ip daddr {{ 127.23.0.0/24, {_FILTERED} }} drop
  }}
}}
"""


@dataclass(frozen=True, slots=True)
class Measurement:
    scanner: str
    results: ScanResults
    packets: int
    cpu_s: float
    wall_s: float

    def as_row(self, **scores: object) -> dict[str, object]:
        costs = {"packets": self.packets, "cpu_s": round(self.cpu_s, 1), "wall_s": round(self.wall_s, 1)}
        return {"scanner": self.scanner, **scores, **costs}


def measure(hosts: Sequence[Host], scanner: str, scan: Callable[[], ScanResults]) -> Measurement:
    """Run a scan. Its CPU time is that of every process in the namespace except the scanned servers."""

    def read_counters() -> tuple[int, float, float]:
        command = ["nft", "--json", "list", "counter", "ip", "estate", "requests"]
        packets = json.loads(subprocess.check_output(command))["nftables"][-1]["counter"]["packets"]
        servers_s = cpu.spent_by(server.pid for host in hosts for server in host.servers)
        return packets, cpu.spent_by([os.getpid()]) - servers_s, time.monotonic()

    before, results, after = read_counters(), scan(), read_counters()
    print(f"{scanner}: {len(results.services)} services in {after[2] - before[2]:.0f} s", flush=True)
    return Measurement(scanner, results, after[0] - before[0], after[1] - before[1], after[2] - before[2])


def compare_on_estate(folder: Path) -> tuple[list[dict[str, object]], list[Bound]]:
    hosts = estate.start_estate(folder)
    if (count := sum(len(host.protocols) for host in hosts)) != SERVICE_COUNT:
        sys.exit(f"The estate has {count} services, not {SERVICE_COUNT}. Update SERVICE_COUNT in scoring.py.")
    scan = partial(run_runlane, folder, ZONE, "--default-logins")
    with start_runlane(folder):
        before = take_snapshot(hosts)
        builtin = measure(hosts, "Runlane alone", partial(scan, "--no-external"))
        combined = measure(hosts, "Runlane with nmap and httpx", scan)
        after = take_snapshot(hosts)
        # This presses the buttons of Supervisor and the relay board, to show that the comparison can fail.
        run_runlane(folder, f"monitor.{ZONE}", "--ports", "80,9001", "--no-external", "--intrusive")
        harm, planted = list_changes(before, after), list_changes(after, take_snapshot(hosts))
    print(f"Changed by the scans: {harm}\nChanged by an intrusive scan of Supervisor: {planted}", flush=True)
    nmap = partial(run_nmap, "-sV", "-p", _PORTS, *(host.name for host in hosts))
    defaults = measure(hosts, "`nmap -sV -sC`", partial(nmap, "-sC"))
    scripts = measure(
        hosts, "nmap with Runlane's scripts", partial(nmap, "--version-light", "--script", _SCRIPTS)
    )
    httpx = measure(hosts, "httpx on nmap's ports", partial(run_httpx, scripts.results.services, RESOLVER))
    measurements = (builtin, combined, defaults, scripts, httpx)
    missed = {each.scanner: list_missed(each.results) for each in measurements}
    found = {scanner: len(WEAKNESSES) - len(names) for scanner, names in missed.items()}
    false = list_false(builtin.results, hosts) + list_false(combined.results, hosts)
    lost = [
        *(scripts.results.services.keys() - combined.results.services.keys()),
        *(httpx.results.services.items() - combined.results.services.items()),
        *(set(missed[combined.scanner]) - set(missed[scripts.scanner]).intersection(missed[httpx.scanner])),
    ]
    changes = combined.results.changes
    print(f"Missed: {missed[builtin.scanner]}\nFalse: {false}\nLost: {lost}\nChanges: {changes}")
    rows = [
        each.as_row(
            found=found[each.scanner],
            false=len(list_false(each.results, hosts)),
            protocols=count_protocols(each.results, hosts),
            missed=missed[each.scanner],
        )
        for each in measurements
    ]
    piped_s = scripts.wall_s + httpx.wall_s
    return rows, [
        Bound("weaknesses found alone", found[builtin.scanner], 30, True, ""),
        Bound(
            "weaknesses found with the programs", found[combined.scanner], found[builtin.scanner], True, ""
        ),
        Bound("findings above low on correct twins", len(false), 0, False, ""),
        Bound("protocols named alone", count_protocols(builtin.results, hosts), 39, True, ""),
        Bound("results of the bare programs that were lost", len(lost), 0, False, ""),
        Bound("changes reported after adding the programs", len(changes), 0, False, ""),
        Bound("files, data and processes that the scans changed", len(harm), 0, False, ""),
        Bound("the same for an intrusive scan of Supervisor", len(planted), 1, True, ""),
        Bound("time alone ÷ `nmap -sV -sC`", builtin.wall_s / defaults.wall_s, 1, False, "×"),
        Bound("time with the programs ÷ piping them by hand", combined.wall_s / piped_s, 1.3, False, "×"),
    ]


def compare_on_networks(folder: Path) -> tuple[list[dict[str, object]], list[Bound]]:
    hosts = [Host(address, address, folder / address, is_weak=False) for address in _OPEN_PORTS]
    for host in hosts:
        estate.start_nginx(host, _OPEN_PORTS[host.address])
    hosts.append(start_resolver(folder, (f"site{number} A {_SHARED}" for number in range(SHARED_NAMES))))
    wait_for_servers(hosts)
    steps = {"names": {"run": "dnsprobe"}, "ports": {"run": "portprobe", "needs": ["names"]}}
    (folder / "ports.json").write_text(json.dumps({"name": "ports", "jobs": steps}))
    scan = partial(run_runlane, folder, "--definition", "@ports.json")
    cases = (
        ("A /24 that drops packets", len(_DARK_HOSTS), ["127.23.0.0/24"]),
        ("A host that allows 20 SYNs a second", len(_OPEN_PORTS[_LIMITED]), [_LIMITED]),
        (f"{SHARED_NAMES:,} names of one address, and their DNS server", SHARED_NAMES + 1, [ZONE]),
        ("All ports of a filtered host", len(_OPEN_PORTS[_FILTERED]), [_FILTERED, "--ports", "1-65535"]),
    )
    with start_runlane(folder):
        scans = [(measure(hosts, name, partial(scan, *arguments)), total) for name, total, arguments in cases]
    nmap = measure(hosts, "The same with nmap", partial(run_nmap, "-p-", _FILTERED))
    filtered, open_ports = scans[-1]
    rows = [
        each.as_row(found=len(each.results.services), total=n) for each, n in (*scans, (nmap, open_ports))
    ]
    wrong = sum(abs(total - len(each.results.services)) for each, total in scans)
    return rows, [
        Bound("ports lost or invented in the network cases", wrong, 0, False, ""),
        Bound("time for all ports of the filtered host ÷ nmap", filtered.wall_s / nmap.wall_s, 1, False, "×"),
        Bound("CPU for all ports of the filtered host ÷ nmap", filtered.cpu_s / nmap.cpu_s, 4, False, "×"),
    ]


_PARTS: Final = {"estate": compare_on_estate, "networks": compare_on_networks}


def run_isolated(part: str, folder: Path) -> None:
    prepare_namespace(folder)
    subprocess.run(["nft", "-f", "-"], input=_FIREWALL, text=True, check=True)
    rows, bounds = _PARTS[part](folder)
    (folder / "results.json").write_text(json.dumps({"rows": rows, "bounds": list(map(asdict, bounds))}))


def install() -> None:
    if os.geteuid() != 0:
        sys.exit("The estate's servers need root. Run this on a disposable Debian 12 machine.")
    if missing := estate.find_missing_packages():
        sys.exit(f"Install the estate's servers: apt-get install --no-install-recommends {' '.join(missing)}")
    if missing := [program for program in ("micromamba", "httpx") if not shutil.which(program)]:
        sys.exit(f"Install {' and '.join(missing)}. See benchmarks/README.md.")
    estate.fill_cache()


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench-scan", description=__doc__)
    parser.add_argument("--only", choices=_PARTS)
    parser.add_argument("--isolated", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.isolated:
        run_isolated(options.only, options.isolated)
        return 0
    install()
    results = {}
    for part in [options.only] if options.only else _PARTS:
        with tempfile.TemporaryDirectory(prefix="estate-") as folder:
            arguments = ["-m", "benchmarks.scan", "--only", part, "--isolated", folder]
            subprocess.run([*ISOLATE, sys.executable, *arguments], check=True)
            results[part] = json.loads(Path(folder, "results.json").read_text())
        print(rendering.TABLES[part](results), flush=True)
    publishing.save("scan", results, is_complete=not options.only)
    docs.regenerate()
    bounds = [Bound(**bound) for part in results.values() for bound in part["bounds"]]
    print(*(bound.line() for bound in bounds), sep="\n")
    return int(not all(bound.holds for bound in bounds))


if __name__ == "__main__":
    sys.exit(main())
