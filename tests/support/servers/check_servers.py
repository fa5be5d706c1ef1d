"""A program that starts real servers in a private namespace, runs the built-in probes and prints the results.

Its argument is a name from `servers.yaml`, or `estate` for the scan benchmark's estate.
"""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, cast

import psutil
import yaml

from benchmarks.scan.estate import start_estate
from benchmarks.scan.hosts import CACHE, Host, prepare_namespace
from runlane.scanning.probes import netcheck, portprobe, udpcheck, webcheck, webprobe
from runlane.scanning.probes.job import ProbeResult, RunJob
from tests.support.scanner.probe_servers import run_job
from tests.support.scanner.reproduction import find_unproven
from tests.support.servers.nginx import run_nginx

SERVERS: dict[str, dict[str, Any]] = yaml.load(
    (Path(__file__).parents[2] / "integration/scanning/checks/servers.yaml").read_bytes(), yaml.CSafeLoader
)
SEARCH_PATH = os.pathsep.join(
    map(str, ["/usr/sbin", "/usr/bin", *sorted(CACHE.glob("*/bin")), *sorted(CACHE.glob("extra/*/bin"))])
)
FOLDER = Path("/run")
"""Replaced by an empty file system, which also takes the servers' PID files and sockets."""
START_TIMEOUT_S = 240
PROXY_ADDRESS = "127.21.0.1"
PROXIED_NAME = "app.corp.test"
PROXY_SITES = """
ssl_certificate certificate; ssl_certificate_key key;
server {{ listen {listen} default_server; server_name www.corp.test; return 302 https://www.corp.test/; }}
server {{
  listen {listen}; server_name {name};
  location / {{
    proxy_pass {backend}; proxy_http_version 1.1; proxy_buffering off; proxy_set_header Host {host_header};
    proxy_ssl_protocols TLSv1 TLSv1.1 TLSv1.2 TLSv1.3; proxy_ssl_ciphers DEFAULT:@SECLEVEL=0;
  }}
}}
"""
"""A reverse proxy whose default site is not the scanned one."""
_MAKE_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy "
    "-keyout key -out certificate"
)
_PROXY_PORTS = count(31_100)


async def scan(
    host: Host,
    ports: Iterable[int],
    earlier: Any = None,
    *,
    has_udp: bool = True,
    intrusive: bool = False,
    proxy_host: str = "$proxy_host",
) -> dict[str, Any]:
    """Return the host's `ports` and `findings`, and the IDs of the conclusive checks as `covered`.

    `earlier` is the result for the weak host, whose findings the twin is to resolve. `unproven` describes the
    weak host's findings whose reproduction commands do not show the weakness. `proxied` has the findings and
    the conclusive checks of the same web servers behind a reverse proxy.
    """
    direct: dict[str, Any] = {"ports": {}, "findings": [], "covered": [], "ruled_out": []}
    proxied: dict[str, Any] = {"findings": [], "covered": [], "ruled_out": []}

    async def check(probe: RunJob, results: dict[str, Any] = direct, **fields: Any) -> ProbeResult:
        records, done = await run_job(
            probe, {**target, **fields}, default_logins=True, intrusive=intrusive, max_pages=10, timeout_s=300
        )
        results["findings"] += records
        results["covered"] += done.coverage.get("checks", [])
        results["covered" if probe is udpcheck.run_job else "ruled_out"] += done.coverage.get("ruled_out", [])
        return done

    async def check_port(port: int) -> None:
        if (record := earlier and earlier["ports"].get(port)) is None:
            [record], _ = await run_job(portprobe.run_job, target, ports=port, timeout_s=300)
            async with asyncio.timeout(START_TIMEOUT_S):  # A Java debugger stops listening for each client.
                while port not in list_listening():  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        direct["ports"][port] = record
        await check(netcheck.run_job, port=port, tls=record["tls"], service=record.get("service"))
        if record.get("service") != "http":
            return
        known = list_known(earlier)
        done = await check(webcheck.run_job, port=port, tls=bool(record["tls"]), known_findings=known)
        scheme = str(done.coverage["url"]).partition(":")[0]  # Traefik accepts TLS on its plain port.
        with run_proxy(f"{scheme}://{host.address}:{port}", proxy_host) as proxy_port:
            site = {
                "host": PROXIED_NAME,
                "address": PROXY_ADDRESS,
                "port": proxy_port,
                "tls": scheme == "https",
            }
            await check(webcheck.run_job, proxied, **site, known_findings=list_known(earlier, "proxied"))

    target = {"host": host.name, "address": host.address}
    await asyncio.gather(*map(check_port, ports), *([check(udpcheck.run_job)] if has_udp else []))
    direct["unproven"] = await find_unproven(direct["findings"]) if host.is_weak else []
    return direct | {"proxied": proxied}


def list_known(earlier: Any, part: str | None = None) -> list[str]:
    findings = (earlier[part] if part else earlier)["findings"] if earlier else []
    return [f"{each['check']} {each['url']}" for each in findings if "url" in each]


@contextmanager
def run_proxy(backend: str, host_header: str) -> Iterator[int]:
    """Serve `backend` as `PROXIED_NAME` on a port that suggests no product, and yield that port."""
    port = next(_PROXY_PORTS)
    listen = f"{PROXY_ADDRESS}:{port}{' ssl' if backend.startswith('https:') else ''}"
    sites = PROXY_SITES.format(listen=listen, name=PROXIED_NAME, backend=backend, host_header=host_header)
    folder = FOLDER / f"proxy-{port}"
    folder.mkdir()
    subprocess.run(_MAKE_CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
    with run_nginx(folder, sites):
        yield port


def list_listening() -> set[int]:
    return {each.laddr.port for each in psutil.net_connections() if each.laddr and not each.raddr}


def start(host: Host, server: dict[str, Any]) -> None:
    environment = (
        f"export PATH={SEARCH_PATH} PYTHON={sys.executable} JAVA_TOOL_OPTIONS=-XX:TieredStopAtLevel=1 "
        f"CLASSPATH='.:{CACHE}/extra/java/{server.get('jars')}/lib/*'"
    )
    scripts = {f"{name}.sh": f"{environment}\n{server.get(name, '')}" for name in ("run", "ready")}
    for name, text in {**server.get("files", {}), **scripts}.items():
        host.write(name, "\n" + re.sub("«(.*?)¦(.*?)»", host.choose(r"\1", r"\2"), text))
    host.serve("sh run.sh", {})
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline and host.servers[0].poll() is None:
        if list_listening() >= {*server.get("ports", ()), *server.get("udp", ())}:
            with suppress(RuntimeError):
                host.run("sh ready.sh")
                return
        time.sleep(0.1)
    sys.exit(f"The server did not start:\n{host.read_log()}")


def scan_server(server: dict[str, Any]) -> list[Any]:
    """Return the results of the weak server and then of its twin, if it has one."""
    results: list[Any] = []
    for setting in ("ip_unprivileged_port_start", "tcp_max_tw_buckets"):
        Path("/proc/sys/net/ipv4", setting).write_text("0")
    network = "11.20.0" if "exposed" in server else "127.20.0"  # The namespace has no route to the real one.
    for address in (f"{network}.10", f"{network}.110")[: 1 + ("weak" in server)]:
        host = Host(address, address, FOLDER / address, is_weak=not results)
        start(host, server)
        options: dict[str, Any] = {"has_udp": "udp" in server, "intrusive": "intrusive" in server}
        options["proxy_host"] = server.get("proxy_host", "$proxy_host")
        results.append(asyncio.run(scan(host, server.get("ports", ()), *results, **options)))
        with suppress(ProcessLookupError, ChildProcessError):
            while True:
                os.kill(-1, signal.SIGKILL)  # every other process in this PID namespace
                os.wait()
    return results


async def scan_estate(hosts: dict[str, Host]) -> dict[str, Any]:
    """Return the results of each weak host and its twin, by the first label of the host's name."""

    async def scan_pair(label: str) -> tuple[str, Any]:
        weak, twin = hosts[label], hosts[f"{label}-ok"]
        earlier = await scan(weak, weak.protocols)
        later = await scan(twin, twin.protocols, earlier)
        for host, result in ((weak, earlier), (twin, later)):
            result["technologies"] = {}
            for port in (port for port, protocol in host.protocols.items() if protocol == "http"):
                target = {"host": host.name, "address": host.address, "port": port}
                for page in (await run_job(webprobe.run_job, target, timeout_s=300))[0]:
                    found = cast("list[dict[str, str]]", page["technologies"])
                    result["technologies"] |= {each["name"]: each["version"] for each in found}
        return label, [earlier, later]

    return dict(await asyncio.gather(*(scan_pair(label) for label in hosts if f"{label}-ok" in hosts)))


def main(name: str) -> object:
    if os.getpid() != 1:
        sys.exit("Start this program with benchmarks.scan.hosts.ISOLATE.")
    resolver = Path("/etc/resolv.conf").resolve()
    subprocess.run(["mount", "-t", "tmpfs", "none", FOLDER], check=True)
    if resolver.is_relative_to(FOLDER):  # as with systemd-resolved
        resolver.parent.mkdir(parents=True, exist_ok=True)
        resolver.touch()
    prepare_namespace(FOLDER)
    socket.sethostname("localhost")  # Java servers need a host name that resolves.
    if name == "estate":
        return asyncio.run(scan_estate({host.name.split(".")[0]: host for host in start_estate(FOLDER)}))
    return scan_server(SERVERS[name])


if __name__ == "__main__":
    json.dump(main(sys.argv[1]), sys.stdout)
