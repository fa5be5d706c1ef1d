"""Tool selection for claims: manifest revalidation and the host's image allowlist."""

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from unittest.mock import sentinel

import pytest

from runlane.core.errors import Invalid
from runlane.scanning.protocol import ClaimedBatch, ClaimedJob, parse_claim
from runlane.scanning.tools.connectors import ImageManifest
from runlane.scanning.worker.config import ContainerSettings, parse_digests
from runlane.scanning.worker.containers import MIB, ContainerSpec
from runlane.scanning.worker.containers.engine import build_create_request
from runlane.scanning.worker.containers.host import ContainerHost, ContainerSlots, short_digest
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_runners import AvailableTool, UnavailableTool, resolve_tool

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
    return ContainerHost(sentinel.engine, ContainerSettings(frozenset(allowed)), ContainerSlots(1), {})


def claim(tool_id: str = "echo", connector: Mapping[str, object] | None = ECHO) -> ClaimedBatch:
    return ClaimedBatch(tool_id, "bench", "run", {}, (ClaimedJob("j", 1, {}),), connector=connector)


def reason(containers: ContainerHost | None, claimed: ClaimedBatch) -> str:
    result = resolve_tool(PROGRAMS, containers, claimed)
    assert isinstance(result, UnavailableTool)
    return result.reason


async def test_allowed_connector_resolves_with_its_version() -> None:
    for tool_id in ("echo", "echo_0123456789ab"):
        tool = resolve_tool(PROGRAMS, host(DIGEST), claim(tool_id))

        assert isinstance(tool, AvailableTool)
        assert (tool.version, tool.tool.toolset) == ("2.1", "container")


async def test_disallowed_connector_is_rejected() -> None:
    assert reason(host(), claim()) == f"Image {short_digest(DIGEST)} of echo is not allowed on this host."
    assert reason(None, claim()) == (
        "This worker cannot run tools in containers. It needs a container engine and "
        "RUNLANE_CONTAINER_ALLOWED_IMAGES."
    )


async def test_host_revalidates_manifest() -> None:
    privileged = {**ECHO, "network": "host", "privileged": True, "limits": {"memory_mb": -1}}

    result = reason(host(DIGEST), claim(connector=privileged))

    assert all(field in result for field in ("network", "privileged", "limits.memory_mb"))


async def test_manifest_of_another_tool_is_rejected() -> None:
    assert "does not match tool other" in reason(host(DIGEST), claim("other"))


async def test_unknown_or_missing_tool_is_rejected() -> None:
    assert reason(None, claim("nothing", None)) == "Tool nothing is unknown to this worker."
    assert reason(None, claim("httpx", None)) == "Tool httpx is not installed on this host."
    assert isinstance(resolve_tool(PROGRAMS, None, claim("nmap", None)), AvailableTool)


def test_connector_of_a_claim_is_optional() -> None:
    raw: dict[str, object] = {
        "tool_id": "echo",
        "category": "bench",
        "run_id": "r",
        "options": {},
        "jobs": [{"job_id": "j", "attempt": 1, "spec": {}}],
    }

    assert parse_claim(raw).connector is None
    assert parse_claim({**raw, "connector": dict(ECHO)}).connector == ECHO


def test_allowlist_accepts_only_digests(tmp_path: Path) -> None:
    other = f"sha256:{'1' * 64}"
    listed = tmp_path / "images"
    listed.write_text(f"# ours\n{DIGEST}  # echo\n\n{other}\n")

    assert parse_digests("") == frozenset()
    assert parse_digests(f"{DIGEST}, {other}") == parse_digests(f"@{listed}") == {DIGEST, other}
    for bad in ("tools/echo:latest", DIGEST[:-1], f"@{tmp_path}/none"):
        with pytest.raises(Invalid):
            parse_digests(bad)


def test_worker_without_container_mode_loads_no_sdk() -> None:
    program = "import sys, runlane.scanning.worker.worker; print('docker' in sys.modules)"

    result = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True)

    assert result.stdout.strip() == "False"


def test_container_config_grants_no_extra_privileges() -> None:
    limits = ImageManifest.model_validate(ECHO).limits
    spec = ContainerSpec(DIGEST, ("/a", "b"), True, limits.memory_mb * MIB, limits.cpus, limits.pids, 0)

    request = build_create_request(spec)

    host_config = request["HostConfig"]
    assert isinstance(host_config, dict)
    assert (request["Entrypoint"], request["Cmd"], request["User"]) == (["/a"], ["b"], "65534:65534")
    assert host_config["CapDrop"] == ["ALL"]
    assert host_config["Tmpfs"] == {}
    assert host_config["NetworkMode"] == "none"
    assert not {"Binds", "Mounts", "Devices", "CapAdd", "PortBindings", "VolumesFrom"} & set(host_config)
