"""Connectors, container fault injection and container tracking. These are skipped without an engine."""

import asyncio
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import docker
from docker.errors import DockerException

from connectors.build import build
from runlane.core import names
from runlane.scanning.tools.connectors import load_manifest
from tests.chaos.plan import Injection
from tests.integration.scanning.containers.container_jobs import BUSYBOX, CONNECTORS, LabHost
from tests.integration.scanning.containers.engines import default_engine_url, is_reachable, serving_host

TOOLSET: Final = "container=2"

_LIFECYCLE_EVENTS: Final = {"type": ["container"], "event": ["create", "destroy"]}


@dataclass(frozen=True, slots=True)
class JobContainer:
    """A job attempt's container. `home` identifies the worker's state directory."""

    id: str
    home: str
    job_id: str
    attempt: int


@dataclass(slots=True)
class ContainerLog:
    """The containers created and removed, according to the engine's event stream."""

    created: list[JobContainer] = field(default_factory=list)
    removed: set[str] = field(default_factory=set)

    def listen(self, stream: Iterator[Mapping[str, object]]) -> None:
        for event in stream:
            actor = event["Actor"]
            assert isinstance(actor, dict)
            labels = actor["Attributes"]
            if event["Action"] == "destroy":
                self.removed.add(actor["ID"])
            elif names.CONTAINER_HOME in labels and names.CONTAINER_JOB in labels:
                self.created.append(
                    JobContainer(
                        actor["ID"],
                        labels[names.CONTAINER_HOME],
                        labels[names.CONTAINER_JOB],
                        int(labels[names.CONTAINER_ATTEMPT]),
                    )
                )

    def for_workers(self, homes: Sequence[str]) -> list[JobContainer]:
        return [container for container in self.created if container.home in homes]


@dataclass(frozen=True, slots=True)
class Containers:
    """An engine with the images of two connectors and a host to scan."""

    url: str
    client: docker.APIClient
    images: Mapping[str, str]
    """Image ids by connector directory."""
    lab: LabHost
    history: ContainerLog

    @property
    def settings(self) -> dict[str, str]:
        """The settings that enable container mode."""
        return {
            "DOCKER_HOST": self.url,
            "RUNLANE_CONTAINER_ALLOWED_IMAGES": ",".join(self.images.values()),
            "RUNLANE_CONTAINER_NETWORK": self.lab.network,
        }

    def manifests(self) -> list[dict[str, object]]:
        manifests = []
        for folder, image in self.images.items():
            raw = load_manifest((CONNECTORS / folder / "manifest.yaml").read_bytes())
            assert isinstance(raw, dict)
            manifests.append({**raw, "digest": image})
        return manifests

    def running(self, homes: Sequence[str]) -> list[str]:
        """Return the ids of these workers' running and paused containers, oldest first."""
        containers = [
            container
            for home in homes
            for container in self.client.containers(filters={"label": f"{names.CONTAINER_HOME}={home}"})
        ]
        return [
            str(container["Id"])
            for container in sorted(containers, key=lambda container: int(container["Created"]))
        ]

    async def inject(self, container_id: str, injection: Injection) -> None:
        """Kill, stop or pause a container through the engine, unless it has already exited."""
        with suppress(DockerException):
            match injection.signal.name:
                case "SIGKILL":
                    await asyncio.to_thread(self.client.kill, container_id)
                case "SIGTERM":
                    await asyncio.to_thread(self.client.stop, container_id, 1)
                case _:
                    await asyncio.to_thread(self.client.pause, container_id)
                    await asyncio.sleep(injection.held_s)
                    await asyncio.to_thread(self.client.unpause, container_id)


@dataclass(frozen=True, slots=True)
class Engine:
    description: str
    """The engine's version, or the reason why it is not used."""
    containers: Containers | None = None


def homes(folder: Path) -> list[str]:
    """Return the container labels of the scan workers under a state directory."""
    return [file.read_text(encoding="ascii") for file in folder.glob("**/worker/home")]


@contextmanager
def open_engine() -> Iterator[Engine]:
    """Find an engine, build the images and run a host to scan."""
    url = default_engine_url()
    if not is_reachable(url):
        yield Engine("unreachable")
        return
    if not BUSYBOX.exists():
        yield Engine("not used, busybox-static is not installed")
        return
    with ExitStack() as stack:
        client = stack.enter_context(closing(docker.APIClient(base_url=url, timeout=60)))
        echo = build(CONNECTORS / "bench" / "echo", url)
        images = {"bench/echo": echo}
        with suppress(FileNotFoundError):  # nmap is not installed
            images["ports_scanner/nmap"] = build(CONNECTORS / "ports_scanner" / "nmap", url)
        lab = stack.enter_context(serving_host(client, echo))
        history = stack.enter_context(_record_events(url))
        yield Engine(client.version()["Version"], Containers(url, client, images, lab, history))


@contextmanager
def _record_events(url: str) -> Iterator[ContainerLog]:
    history = ContainerLog()
    with closing(docker.APIClient(base_url=url, timeout=None)) as client:
        stream = client.events(since=int(time.time()), filters=_LIFECYCLE_EVENTS, decode=True)
        listening = threading.Thread(target=history.listen, args=(stream,), daemon=True)
        listening.start()
        try:
            yield history
        finally:
            stream.close()
            listening.join(timeout=5)
