"""Tool selection for claims: manifest revalidation and the host's image allowlist."""

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from unittest.mock import sentinel

import pytest

from runlane.core.errors import Invalid
from runlane.protocol import Claimed, ClaimedJob, read_claimed
from runlane.scanner.config import ContainerSettings, read_digests
from runlane.scanner.containers import MIB, ContainerSpec
from runlane.scanner.containers.engine import configuration
from runlane.scanner.containers.host import ContainerHost, Places, short
from runlane.scanner.programs import ProgramHost
from runlane.scanner.tool_runners import Carried, NotCarried, carry
from runlane.tools.connectors import read_manifest

DIGEST = f"sha256:{'0a' * 32}"
ECHO: Mapping[str, object] = {
    "slug": "echo",
    "name": "echo",
    "version": "2.1",
    "category": "bench",
    "fans_out": "targets",
    "image": "tools/echo",
    "digest": DIGEST,
    "entrypoint": ["/bin/echo-job"],
    "input": "stdin",
    "output": "records",
    "network": "none",
}
PROGRAMS = ProgramHost(sentinel.launcher, Path("/nowhere"), {}, {"nmap": "7.93"})


def host(*allowed: str) -> ContainerHost:
    return ContainerHost(sentinel.engine, ContainerSettings(frozenset(allowed)), Places(1), {})


def claim(tool_id: str = "echo", connector: Mapping[str, object] | None = ECHO) -> Claimed:
    return Claimed(tool_id, "bench", "run", {}, (ClaimedJob("j", 1, {}),), connector=connector)


def reason(containers: ContainerHost | None, claimed: Claimed) -> str:
    said = carry(PROGRAMS, containers, claimed)
    assert isinstance(said, NotCarried)
    return said.reason


async def test_allowed_connector_resolves_with_its_version() -> None:
    for tool_id in ("echo", "echo_0123456789ab"):
        carried = carry(PROGRAMS, host(DIGEST), claim(tool_id))

        assert isinstance(carried, Carried)
        assert (carried.version, carried.tool.toolset) == ("2.1", "container")


async def test_disallowed_connector_is_rejected() -> None:
    assert reason(host(), claim()) == f"Image {short(DIGEST)} of echo is not allowed on this host."
    assert reason(None, claim()) == "Container mode is disabled on this host."


async def test_host_revalidates_manifest() -> None:
    asks_for_more = {**ECHO, "network": "host", "privileged": True, "limits": {"memory_mb": -1}}

    said = reason(host(DIGEST), claim(connector=asks_for_more))

    assert all(place in said for place in ("network", "privileged", "limits.memory_mb"))


async def test_manifest_of_another_tool_is_rejected() -> None:
    assert "does not match tool other" in reason(host(DIGEST), claim("other"))


async def test_unknown_or_missing_tool_is_rejected() -> None:
    assert reason(None, claim("nothing", None)) == "Tool nothing is unknown to this worker."
    assert reason(None, claim("naabu", None)) == "Tool naabu is not installed on this host."
    assert isinstance(carry(PROGRAMS, None, claim("nmap", None)), Carried)


def test_connector_of_a_claim_is_optional() -> None:
    raw: dict[str, object] = {
        "tool_id": "echo",
        "category": "bench",
        "run_id": "r",
        "options": {},
        "jobs": [{"job_id": "j", "attempt": 1, "spec": {}}],
    }

    assert read_claimed(raw).connector is None
    assert read_claimed({**raw, "connector": dict(ECHO)}).connector == ECHO


def test_allowlist_accepts_only_digests(tmp_path: Path) -> None:
    other = f"sha256:{'1' * 64}"
    listed = tmp_path / "images"
    listed.write_text(f"# ours\n{DIGEST}  # echo\n\n{other}\n")

    assert read_digests("") == frozenset()
    assert read_digests(f"{DIGEST}, {other}") == read_digests(f"@{listed}") == {DIGEST, other}
    for bad in ("tools/echo:latest", DIGEST[:-1], f"@{tmp_path}/none"):
        with pytest.raises(Invalid):
            read_digests(bad)


def test_worker_without_container_mode_loads_no_sdk() -> None:
    program = "import sys, runlane.scanner.worker; print('docker' in sys.modules)"

    said = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True)

    assert said.stdout.strip() == "False"


def test_container_config_grants_no_extra_privileges() -> None:
    limits = read_manifest(ECHO).limits
    spec = ContainerSpec(DIGEST, ("/a", "b"), True, limits.memory_mb * MIB, limits.cpus, limits.pids, 0)

    given = configuration(spec)

    host_config = given["HostConfig"]
    assert isinstance(host_config, dict)
    assert (given["Entrypoint"], given["Cmd"], given["User"]) == (["/a"], ["b"], "65534:65534")
    assert host_config["CapDrop"] == ["ALL"]
    assert host_config["Tmpfs"] == {}
    assert host_config["NetworkMode"] == "none"
    assert not {"Binds", "Mounts", "Devices", "CapAdd", "PortBindings", "VolumesFrom"} & set(host_config)
