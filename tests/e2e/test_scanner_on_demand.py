"""`runlane up` leaves out the scanner's processes until something needs them, and then starts them."""

import asyncio
import json
import os
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families

from runlane.local.embedded.state import StackState
from runlane_sdk import Client
from tests.e2e.commands import find_processes, run_command, start_command, wait_for_output
from tests.e2e.installation import reserve_port, until
from tests.support.ports import free_port
from tests.support.servers.nginx import run_nginx, write_files

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SITE = "127.21.0.201"
SERVERS = {"postgres", "valkey", "s3", "temporal", "temporal-ui"}
SCANNER = {"gateway", "scan", "built-in"}
LIMIT_S = 120
APPLICATION = """
from runlane_sdk import Workflow

quick = Workflow("quick")

@quick.step
def greet() -> str: return "Hello"
"""


@asynccontextmanager
async def run_up(folder: Path, **env: str) -> AsyncIterator[asyncio.subprocess.Process]:
    write_files(folder, {"app/shop.py": APPLICATION})
    options = ("--app", "shop", "--app-dir", str(folder / "app"), "--allow", f"{SITE}/32")
    async with start_command(folder / "state", "up", *options, env=os.environ | env) as up:
        await wait_for_output(up, "work: ready")
        yield up
    assert (up.returncode, find_processes(folder / "state")) == (0, [])


async def succeed(folder: Path, *arguments: str) -> str:
    result = await run_command(folder / "state", *arguments)
    assert result.code == 0, result.out + result.err
    return result.out


async def assert_healthy(folder: Path) -> None:
    checks = json.loads(await succeed(folder, "doctor", "--json"))
    assert [check for check in checks if check["level"] != "ok"] == []


def list_processes(folder: Path) -> set[str]:
    return StackState.load(folder / "state").processes.keys() - SERVERS


async def test_first_scan_starts_the_scanner_and_an_unused_one_is_left_out_again(tmp_path: Path) -> None:
    port, metrics_port = free_port(SITE), reserve_port(tmp_path / "state", "metrics")
    write_files(tmp_path, {"www/index.html": "<title>Shop</title>", "www/.env": "DB_PASSWORD=b\n"})
    scan = ("scan", f"http://{SITE}:{port}/", "--ports", str(port), "--no-external", "--json")

    with run_nginx(tmp_path, f"server {{ listen {SITE}:{port}; root www; }}"):
        async with run_up(tmp_path):
            await succeed(tmp_path, "run", "start", "quick", "--watch")
            await succeed(tmp_path, "admin", "sweep", "run", "audit")
            await assert_healthy(tmp_path)
            assert list_processes(tmp_path) == {"services", "work"}

            report = json.loads(await succeed(tmp_path, *scan))

            assert "exposed-env" in [each["check_id"] for each in report["findings"]]
            assert "runlane advisory sync" in json.dumps(report)
            assert list_processes(tmp_path) == {"services", "work", *SCANNER}
            await assert_healthy(tmp_path)
            (target,) = json.loads(await succeed(tmp_path, "target", "list", "--json"))["items"]
            await succeed(tmp_path, "api", "DELETE", f"targets/{target['id']}")

    async with run_up(tmp_path, RUNLANE_METRICS_PORT=str(metrics_port)):
        await assert_healthy(tmp_path)
        assert list_processes(tmp_path) == {"services", "work"}
        async with httpx2.AsyncClient(trust_env=False) as http:
            text = (await http.get(f"http://127.0.0.1:{metrics_port}/metrics")).text
        names = Counter(family.name for family in text_string_to_metric_families(text))
        assert [name for name, count in names.items() if count > 1] == []
        assert 'runlane_process_ready{process="services"} 1' in text


async def test_scheduled_first_scan_runs_even_if_the_scanner_fails_to_start_at_first(tmp_path: Path) -> None:
    port = free_port(SITE)
    definition = {"name": "ports", "jobs": {"ports": {"run": "portprobe", "config": {"ports": str(port)}}}}

    with socket.create_server((SITE, port)):
        async with run_up(tmp_path) as up:
            profile = json.loads((tmp_path / "state/cli.json").read_text())
            client = Client(profile["api_url"], profile["api_key"])
            with socket.create_server(("127.0.0.1", reserve_port(tmp_path / "state", "gateway"))):
                target = client.post("/v1/targets", {"value": SITE})["id"]
                client.request("PUT", "/v1/definitions", json={"definition": definition})
                schedule = {"name": "first", "definition": "ports", "every_s": 60, "jitter_s": 0}
                client.post("/v1/schedules", schedule | {"scope": {"targets": [target]}})
                await wait_for_output(up, "The scanner did not start")
                await succeed(tmp_path, "run", "start", "quick", "--watch")

            async def has_scanned() -> bool:
                return any(each["port"] == port for each in client.items("/v1/services"))

            await until(has_scanned, LIMIT_S, poll_s=0.5)
            await assert_healthy(tmp_path)
            client.close()


@pytest.mark.skipif(not psutil.LINUX, reason="The fork server is used only on Linux.")
async def test_supervisor_shares_its_modules_with_the_services(tmp_path: Path) -> None:
    async with run_up(tmp_path) as up:
        services = StackState.load(tmp_path / "state").processes["services"].pid

        # Executed programs have randomized addresses, so equal ones show that the processes were forked.
        heaps = {
            next(each.addr.split("-")[0] for each in process.memory_maps(False) if each.path == "[heap]")
            for process in map(psutil.Process, (up.pid, services))
        }

        assert len(heaps) == 1
        assert "admin serve api" in " ".join(psutil.Process(services).cmdline())
