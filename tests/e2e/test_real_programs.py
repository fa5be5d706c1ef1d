"""The real nmap and httpx against nginx and Redis, in a network namespace that has only loopback.

The module runs itself in the namespace, where it scans without, with and again without the programs.
"""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from benchmarks.scan.estate import start_nginx
from benchmarks.scan.hosts import (
    ISOLATE,
    NETWORK,
    ZONE,
    Host,
    prepare_namespace,
    start_resolver,
    wait_for_servers,
)
from runlane.cli.client import ApiClient
from runlane.cli.platform import PlatformOptions, open_platform
from runlane.scanning.worker.tool_detection import find_executables
from tests.support.paths import ROOT
from tests.support.servers.daemons import require_program

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def start_servers(folder: Path) -> None:
    hosts = [
        Host(f"www.{ZONE}", "127.20.0.10", folder / "www"),
        Host(f"ok.{ZONE}", "127.20.0.11", folder / "ok", is_weak=False),
    ]
    hosts[0].write("site/.git/HEAD", "ref: refs/heads/main")
    for host in hosts:
        start_nginx(host)
        login = host.choose("--protected-mode no", "--requirepass $PASSWORD")
        host.serve(f"redis-server --bind $ADDRESS {login}", {6379: "redis"})
    records = [f"{host.name}. A {host.address}" for host in hosts]
    wait_for_servers([*hosts, start_resolver(folder, [*records, "alias CNAME ok"])])


async def run_command(*arguments: str) -> Any:
    argv = [sys.executable, "-m", "runlane.cli", *arguments, "--json"]
    return json.loads((await asyncio.to_thread(subprocess.run, argv, stdout=subprocess.PIPE)).stdout)


async def run_scans(state: Path) -> dict[str, Any]:
    os.environ.update(RUNLANE_STATE_DIR=str(state), RUNLANE_WORKER_TOOLSETS="probe=8,nmap=2,httpx=2")
    scan = ("scan", ZONE, "--ports", "80,6379")
    verified = asyncio.create_task(run_command("worker", "verify", "nmap", "httpx"))
    async with open_platform(PlatformOptions(state, (NETWORK,)), os.environ) as platform:
        results = {
            "before": await run_command(*scan, "--no-external"),
            "external": await run_command(*scan),
            "after": await run_command(*scan, "--no-external"),
        }
        with ApiClient(platform.profile) as client:
            jobs = client.items("/v1/jobs", {"run": results["external"]["run"]["id"]})
            results["jobs"] = [client.get(f"/v1/jobs/{job['id']}") for job in jobs]
    return {**results, "verified": (await verified)["items"]}


def run_isolated(module: str, *programs: str) -> Any:
    """Run a module in a new network namespace, and return the `results.json` that it writes."""
    for program in ("unshare", "ip", *programs):
        require_program(program)
    if subprocess.run([*ISOLATE, "true"], check=False).returncode:
        pytest.skip("Network namespaces need root.")
    with TemporaryDirectory() as folder:  # Unlike pytest's folders, the servers' users can enter it.
        subprocess.run([*ISOLATE, sys.executable, "-m", module, folder], cwd=ROOT, check=True)
        return json.loads(Path(folder, "results.json").read_text())


@pytest.fixture(scope="module")
def results() -> Any:
    return run_isolated(__name__, "nginx", "nsd", "redis-server", "nmap")


def list_jobs(results: Any, tool: str) -> list[Any]:
    if tool == "httpx" and not find_executables([tool]):
        pytest.skip("ProjectDiscovery's httpx is not installed.")
    return [job for job in results["jobs"] if job["tool_id"] == tool]


@pytest.mark.parametrize(
    ("tool", "jobs", "records"), [("nmapprobe", 2, 4), ("nmapcheck", 5, 2), ("httpx", 3, 3)]
)
def test_program_is_verified_and_its_results_are_merged(
    results: Any, tool: str, jobs: int, records: int
) -> None:
    summaries = [job["attempts"][-1]["summary"] for job in list_jobs(results, tool)]

    assert {each["tool"]: each["verdict"] for each in results["verified"]}[tool] == "ok"
    assert (len(summaries), sum(each["read"] - each["rejected"] for each in summaries)) == (jobs, records)


def test_report_says_which_programs_were_used(results: Any) -> None:
    statuses = {each["name"]: each["status"] for each in results["external"]["summary"]["programs"]}

    assert (statuses["nmap"], statuses["nuclei"]) == ("used", "missing")
    assert results["before"]["summary"]["programs"] == []


@pytest.mark.parametrize("name", ["external", "after"])
def test_changing_tools_reports_no_change_and_no_second_finding(results: Any, name: str) -> None:
    before, report = results["before"], results[name]

    assert {"exposed-git", "redis-no-auth"} <= {each["check_id"] for each in before["findings"]}
    assert [each["id"] for each in report["findings"]] == [each["id"] for each in before["findings"]]
    assert (report["diff"]["changes"], report["warnings"]) == ([], before["warnings"])


if __name__ == "__main__":
    root = Path(sys.argv[1])
    prepare_namespace(root)
    start_servers(root)
    (root / "results.json").write_text(json.dumps(asyncio.run(run_scans(root / "state"))))
