"""Fixtures for a real container engine, locally built images and an isolated network."""

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import docker
import pytest
import pytest_asyncio

from connectors.build import build
from runlane.scanning.worker.containers.engine import ContainerEngine
from tests.integration.scanning.containers.container_jobs import BUSYBOX, CONNECTORS, LabHost
from tests.integration.scanning.containers.engines import DEFAULT_SOCKET, START_S, is_reachable, serving_host


@pytest.fixture(scope="session")
def engine_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Use the running engine or start a private one. Skip the tests if neither is possible."""
    if url := os.environ.get("DOCKER_HOST"):
        if not is_reachable(url):
            pytest.skip(f"No container engine is reachable at DOCKER_HOST={url}.")
        yield url
    elif is_reachable(f"unix://{DEFAULT_SOCKET}"):
        yield f"unix://{DEFAULT_SOCKET}"
    elif os.geteuid() == 0 and shutil.which("dockerd"):
        with _own_engine(tmp_path_factory.mktemp("engine")) as own:
            yield own
    else:
        pytest.skip("No container engine is running, and starting one requires dockerd and root.")


@contextmanager
def _own_engine(folder: Path) -> Iterator[str]:
    """Run `dockerd` with a private data folder and network namespace.

    A new interface on the host would make Chromium abort other tests' requests with ERR_NETWORK_CHANGED.
    """
    run = Path(tempfile.mkdtemp(prefix="runlane-engine-"))  # Socket paths must be short.
    url = f"unix://{run}/engine.sock"
    places = ("--data-root", folder / "data", "--exec-root", run / "exec", "-p", run / "engine.pid")
    with (folder / "log").open("wb") as log:
        command = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        command += ["dockerd", *map(str, places), "-H", url, "--iptables=false", "--bridge=none"]
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + START_S
        while not is_reachable(url):
            if process.poll() is not None or time.monotonic() > deadline:
                last = (folder / "log").read_text(errors="replace").splitlines()[-1:]
                pytest.skip(f"dockerd failed to start: {last}")
            time.sleep(0.05)
        yield url
    finally:
        process.terminate()
        process.wait()
        shutil.rmtree(run, ignore_errors=True)


@pytest.fixture(scope="session")
def client(engine_url: str) -> Iterator[docker.APIClient]:
    """A plain SDK client for inspecting the engine independently of Runlane."""
    client = docker.APIClient(base_url=engine_url, timeout=60)
    yield client
    client.close()


@pytest_asyncio.fixture
async def engine(engine_url: str) -> AsyncIterator[ContainerEngine]:
    opened = await ContainerEngine.open(engine_url, 8)
    yield opened
    opened.close()


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """A folder for sockets, whose paths are bounded to about a hundred characters."""
    with tempfile.TemporaryDirectory(prefix="runlane-") as folder:
        yield Path(folder)


@pytest.fixture(scope="session")
def busybox(engine_url: str) -> str:
    """Build the BusyBox-based test connector and return its image ID."""
    if not BUSYBOX.exists():
        pytest.skip("busybox-static is not installed")
    return build(CONNECTORS / "bench" / "echo", engine_url)


@pytest.fixture(scope="session")
def nmap_image(engine_url: str) -> str:
    """Build the bundled nmap connector and return its image ID."""
    if not shutil.which("nmap"):
        pytest.skip("nmap is not installed")
    return build(CONNECTORS / "ports_scanner" / "nmap", engine_url)


@pytest.fixture
def lab_host(client: docker.APIClient, busybox: str) -> Iterator[LabHost]:
    """A second container that listens on two ports."""
    with serving_host(client, busybox) as host:
        yield host
