"""`runlane scan` of a large zone that NSD transfers."""

import json
import os
from pathlib import Path

import pytest

from runlane.local.embedded.fork_server import ForkServer
from tests.e2e.installation import open_installation
from tests.support.ports import free_port
from tests.support.servers.daemons import require_program, run_nsd

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ZONE, SERVER = "large.test", f"127.42.{os.getpid() % 256}.1"


async def test_zone_of_50000_names_is_stored_whole(tmp_path: Path, fork_server: ForkServer | None) -> None:
    require_program("nsd")
    addresses = {f"h{number}.{ZONE}": f"10.1.{number // 256}.{number % 256}" for number in range(50_000)}
    zone = "".join(f"{name}. A {address}\n" for name, address in addresses.items())
    definition, report = tmp_path / "names.json", tmp_path / "report.json"
    definition.write_text(json.dumps({"name": "names", "jobs": {"names": {"run": "dnsprobe"}}}))

    with run_nsd(tmp_path, (SERVER, free_port(SERVER)), {ZONE: zone}, {ZONE}) as resolver:
        state = tmp_path / "state"
        async with open_installation(state, {}, scenario="small", fork_server=fork_server) as installation:
            await installation.command(
                *("scan", ZONE, "--definition", f"@{definition}", "--report", str(report)),
                *("--resolver", resolver, "--allow", SERVER),
            )
            stored = await installation.pool.fetch("SELECT value, host(addresses[1]) FROM assets")

    assert {row[0]: row[1] for row in stored} == addresses | {ZONE: None, f"ns1.{ZONE}": SERVER}
    content = json.loads(report.read_text())
    assert (len(content["hosts"]), content["summary"]["gaps"]) == (50_002, [])
