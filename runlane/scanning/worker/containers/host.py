"""State shared by all container jobs of a worker: the engine, image allowlist and concurrency limit."""

import asyncio
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final
from uuid import uuid4

import structlog

from runlane.core import names
from runlane.core.backoff import Backoff
from runlane.core.errors import Invalid, Refused, Unavailable
from runlane.core.files import write_private
from runlane.scanning.tools.connectors import ConnectorNetwork, ImageManifest
from runlane.scanning.worker.config import ContainerSettings
from runlane.scanning.worker.containers import NO_NETWORK

if TYPE_CHECKING:
    from runlane.scanning.worker.containers.engine import ContainerEngine

log = structlog.get_logger(__name__)

_CLOSE_TIMEOUT_S: Final = 10.0
"""How long shutdown waits for containers to be removed. The next start removes the rest."""

LATE_REMOVAL_DELAY_S: Final = 60.0
"""How long after a request times out the engine may still carry it out."""

_MAX_REMOVAL_BACKOFF: Final = timedelta(seconds=5)
_HOME_FILE: Final = "home"
_HOST_DRIVER: Final = "host"


def load_owner_id(state_dir: Path) -> str:
    """Return the ID with which this worker labels its containers. It is generated once per state folder."""
    file = state_dir / _HOME_FILE
    if not file.exists():
        write_private(file, str(uuid4()).encode())
    return file.read_text(encoding="ascii")


async def prepare_engine(engine: ContainerEngine, settings: ContainerSettings, owner_id: str) -> None:
    """Prepare the container engine when a worker starts.

    This checks that the container network is isolated from the host, and removes containers left over from
    this worker's previous process.

    Call it before starting any container. The caller must hold the lock on the worker's state folder. Holding
    that lock proves that the previous process has exited.

    Raises:
        Invalid: The connector network uses the host driver.
        Unavailable: The engine is unreachable.
    """
    if await engine.network_driver(settings.network) == _HOST_DRIVER:
        raise Invalid(
            f"Container network {settings.network!r} uses the host driver, which does not isolate "
            "containers from the host. Set RUNLANE_CONTAINER_NETWORK to a bridge network."
        )
    orphans = await engine.list_by_labels({names.CONTAINER_HOME: owner_id})
    for container_id in orphans:
        await engine.remove(container_id)
    if orphans:
        log.warning("orphan_containers_removed", count=len(orphans))


def short_digest(digest: str) -> str:
    """Shorten an image digest for use in a message.

    A full digest looks like a secret and would be redacted from the message.
    """
    return digest[:19]


class ContainerSlots:
    """A semaphore that limits the number of concurrent containers.

    A container holds a slot from before its creation until after its removal.
    """

    def __init__(self, max_concurrent: int) -> None:
        self._free = asyncio.Semaphore(max_concurrent)

    async def acquire(self, unless: asyncio.Event) -> bool:
        """Wait for a free container slot, take it and return True.

        If the event `unless` is set before then, return False without taking a slot.
        """
        acquire = asyncio.create_task(self._free.acquire())
        abort = asyncio.create_task(unless.wait())
        try:
            await asyncio.wait([acquire, abort], return_when=asyncio.FIRST_COMPLETED)
        finally:
            abort.cancel()
            acquired = acquire.done() or not acquire.cancel()
        if acquired and unless.is_set():
            self.release()
        return acquired and not unless.is_set()

    def release(self) -> None:
        self._free.release()


@dataclass(frozen=True, slots=True)
class ContainerHost:
    """Container resources shared by all batches of a worker."""

    engine: ContainerEngine
    settings: ContainerSettings
    slots: ContainerSlots
    labels: Mapping[str, str]
    """The labels of every container that this worker process creates."""
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _late_removals: set[asyncio.Task[None]] = field(default_factory=set)

    def select_network(self, manifest: ImageManifest) -> str:
        return self.settings.network if manifest.network is ConnectorNetwork.TARGETS else NO_NETWORK

    async def resolve_image(self, manifest: ImageManifest) -> str:
        """Find the local container image whose digest matches `manifest`, and return the image's ID.

        Raises:
            Refused: The image is missing or unsafe to run.
            Unavailable: The engine is unreachable.
        """
        for reference in (manifest.digest, f"{manifest.image}@{manifest.digest}"):
            image = await self.engine.find_image(reference)
            if image is None:
                continue
            if not image.has_digest(manifest.digest):
                raise Refused(
                    f"The local image {reference} does not match the digest in the connector's manifest. "
                    "Pull or build the correct image."
                )
            if image.has_volumes:
                raise Refused(
                    "The image declares volumes, which are not allowed because their size cannot be "
                    "limited. Rebuild it without VOLUME instructions."
                )
            return image.id
        raise Refused(f"Image {short_digest(manifest.digest)} is not on this host. Pull or build it there.")

    async def require_network(self, manifest: ImageManifest) -> None:
        """Raise `Refused` if the container network for scan tools does not exist."""
        name = self.select_network(manifest)
        if name != NO_NETWORK and await self.engine.network_driver(name) is None:
            raise Refused(
                f"Container network {name!r} does not exist. Create it, or set RUNLANE_CONTAINER_NETWORK to "
                "an existing network."
            )

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Start a background task that may outlive its caller."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def remove(self, name: str) -> None:
        """Remove a container, retrying until the engine confirms it."""
        backoff = Backoff(timedelta(milliseconds=200), _MAX_REMOVAL_BACKOFF)
        while True:
            try:
                await self.engine.remove(name)
            except (Refused, Unavailable) as error:
                log.warning("container_removal_failed", container=name, detail=error.detail)
                await asyncio.sleep(backoff.next().total_seconds())
            else:
                return

    def remove_later(self, name: str) -> None:
        """Remove a container after a delay.

        Use this when a request to create the container timed out, because the engine may still create it.
        """
        task = self.spawn(self._remove_after_delay(name))
        self._late_removals.add(task)
        task.add_done_callback(self._late_removals.discard)

    async def _remove_after_delay(self, name: str) -> None:
        await asyncio.sleep(LATE_REMOVAL_DELAY_S)
        await self.remove(name)

    async def close(self) -> bool:
        """Wait briefly for pending removals and return whether all containers are known to be gone."""
        no_late_removals = not self._late_removals
        for task in self._late_removals:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_CLOSE_TIMEOUT_S)
        all_removed = no_late_removals and not self._tasks
        for task in self._tasks:
            task.cancel()
        return all_removed
