"""Container engine discovery, and an isolated host for connectors to scan."""

import os
import secrets
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import docker

from tests.integration.scanning.containers.container_jobs import LabHost

DEFAULT_SOCKET: Final = Path("/var/run/docker.sock")
START_S: Final = 20.0

OPEN_PORTS: Final = (2222, 8080)

_SERVE: Final = "nc -ll -p 2222 -e /bin/busybox echo SSH-2.0-lab & nc -ll -p 8080 -e /bin/busybox id & wait"


def default_engine_url() -> str:
    return os.environ.get("DOCKER_HOST") or f"unix://{DEFAULT_SOCKET}"


def is_reachable(url: str) -> bool:
    path = url.removeprefix("unix://")
    try:
        if path != url:  # The SDK leaks a socket if the connection fails.
            with socket.socket(socket.AF_UNIX) as probe:
                probe.connect(path)
        docker.APIClient(base_url=url, timeout=5).close()
    except OSError, docker.errors.DockerException:
        return False
    return True


@contextmanager
def serving_host(client: docker.APIClient, busybox: str) -> Iterator[LabHost]:
    """Run a container that listens on `OPEN_PORTS`."""
    name = f"runlane-lab-{secrets.token_hex(4)}"
    network = client.create_network(name, driver="bridge", internal=True)["Id"]
    spec = client.create_host_config(network_mode=name, log_config={"Type": "none"})
    host = client.create_container(
        busybox, ["-c", _SERVE], entrypoint="/bin/sh", host_config=spec, labels={"runlane.test": name}
    )["Id"]
    try:
        client.start(host)
        details = client.inspect_container(host)
        subnet = client.inspect_network(name)["IPAM"]["Config"][0]["Subnet"]
        _await_ports(details["State"]["Pid"])
        yield LabHost(name, details["NetworkSettings"]["Networks"][name]["IPAddress"], subnet)
    finally:
        client.remove_container(host, force=True, v=True)
        client.remove_network(network)


def _await_ports(pid: int) -> None:
    deadline = time.monotonic() + START_S
    while True:
        sockets = "".join(path.read_text() for path in Path(f"/proc/{pid}/net").glob("tcp*"))
        if all(f":{port:04X} " in sockets for port in OPEN_PORTS):
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"The lab host is not listening on the ports {OPEN_PORTS}.")
        time.sleep(0.05)
