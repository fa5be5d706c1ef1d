"""The scan worker's lifecycle: register with the API, run batches of jobs, and shut down gracefully.

The event loop only performs I/O; tools run in child processes. The worker survives restarts of the API,
PostgreSQL and Temporal, and exits if the API reports that it was replaced or revoked.
"""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Coroutine, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final
from uuid import uuid4

import structlog

from runlane.core import names
from runlane.core.errors import Refused, Unavailable
from runlane.scanning.catalog import TOOLSETS
from runlane.scanning.protocol import JoinResponse
from runlane.scanning.tools import Toolset
from runlane.scanning.worker.activity import ActiveBatches, ScanActivities, ScanResources
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.client import WorkerApi
from runlane.scanning.worker.commands import InstalledCommand, load_commands
from runlane.scanning.worker.config import ContainerSettings, ScanSettings
from runlane.scanning.worker.containers.host import (
    ContainerHost,
    ContainerSlots,
    load_owner_id,
    prepare_engine,
)
from runlane.scanning.worker.containers.watchdog import run_watchdog
from runlane.scanning.worker.control import ControlChannel
from runlane.scanning.worker.credentials import CurrentToken, TokenRotator
from runlane.scanning.worker.delivery import ResultSender
from runlane.scanning.worker.enrollment import JoinFailed, join, lock_state_folder
from runlane.scanning.worker.fingerprint_file import FingerprintFile
from runlane.scanning.worker.poller import GatewayConfig, QueuePoller
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.slots import count_probe_slots
from runlane.scanning.worker.spool import Spool
from runlane.scanning.worker.tool_detection import DetectedTools, detect_tools, keep_templates_current

if TYPE_CHECKING:
    from runlane.scanning.worker.containers.engine import ContainerEngine

log = structlog.get_logger(__name__)

_LEAVE_TIMEOUT_S: Final = 3.0


async def run_scan_worker(
    settings: ScanSettings, stop: asyncio.Event, engine: ContainerEngine | None = None
) -> None:
    """Run a scan worker until `stop` is set, by the caller or at the API's request.

    At shutdown, running jobs get a grace period. Jobs that do not finish in time are released to other
    workers.

    Containers are enabled only if `engine` is given and `settings` includes container settings.

    Raises:
        JoinFailed: No toolset is usable, the gateway's certificate is not trusted, or the API rejected,
            replaced or revoked the worker.
        Conflict: Another process is using the state folder.
        Invalid: `settings.connector_dir` is unusable.
    """
    commands = load_commands(settings.connector_dir)
    with lock_state_folder(settings) as replica:
        settings = replica
        work_dir = settings.state_dir / "work"
        fingerprints = FingerprintFile(work_dir / "fingerprints.json")
        async with (
            WorkerApi(settings.api_url, settings.upload_url) as api,
            Launcher(fingerprints.path) as launcher,
        ):
            mode = await _prepare_container_mode(settings, engine)
            await asyncio.to_thread(shutil.rmtree, work_dir, ignore_errors=True)  # Left over after a crash.
            toolsets = _candidate_toolsets(settings, mode, commands)
            may_download = settings.template_update_hours > 0
            tools = await detect_tools(toolsets, launcher, work_dir, may_download=may_download)
            for toolset, reason in tools.disabled.items():
                log.info("toolset_disabled", toolset=toolset, reason=reason)
            if not tools.slots:
                raise JoinFailed(
                    f"None of the toolsets {', '.join(settings.toolsets)} is usable on this host. "
                    + (" ".join(tools.disabled.values()) or "Check RUNLANE_WORKER_TOOLSETS.")
                )
            if len(tools.slots) > names.MAX_WORKER_TOOLSETS:
                raise JoinFailed(
                    f"A worker can have {names.MAX_WORKER_TOOLSETS} toolsets, but this one has "
                    f"{', '.join(tools.slots)}. Move some connectors to another worker."
                )
            settings = replace(settings, toolsets=tools.slots, tools=tools.versions)
            incarnation = str(uuid4())
            joined = await _join_unless_stopped(api, settings, incarnation, stop)
            if joined is None:
                return
            queues = [queue.task_queue for queue in joined.queues]
            log.info("worker_joined", worker_id=joined.worker_id, queues=queues)
            await fingerprints.update(api, joined.fingerprints_revision)
            programs = ProgramHost(
                launcher, work_dir, tools.paths, tools.versions, commands, tools.intrusive_templates
            )
            token = CurrentToken(joined.token or "", [api.use_token])
            containers = mode.create_host(joined.worker_id, incarnation) if mode is not None else None
            session = _WorkerSession(
                settings, api, programs, tools, fingerprints, containers, joined, token, incarnation, stop
            )
            try:
                async with _container_cleanup(containers, incarnation):
                    await session.run()
            except* Refused as refused:
                raise JoinFailed(
                    f"The API rejected this worker: {_describe_first_error(refused)}"
                ) from refused


@dataclass(frozen=True, slots=True)
class _ContainerMode:
    """The container engine and settings of a worker that is allowed to run tools in containers."""

    engine: ContainerEngine
    settings: ContainerSettings
    owner_id: str

    def create_host(self, worker_id: str, incarnation: str) -> ContainerHost:
        labels = {
            names.CONTAINER_HOME: self.owner_id,
            names.CONTAINER_WORKER: worker_id,
            names.CONTAINER_INCARNATION: incarnation,
        }
        return ContainerHost(self.engine, self.settings, ContainerSlots(self.settings.max_concurrent), labels)


async def _prepare_container_mode(
    settings: ScanSettings, engine: ContainerEngine | None
) -> _ContainerMode | None:
    if engine is None or settings.containers is None:
        return None
    owner_id = load_owner_id(settings.state_dir)
    try:
        await prepare_engine(engine, settings.containers, owner_id)
    except Unavailable as error:
        log.warning("container_engine_unavailable", detail=error.detail)
        return None
    return _ContainerMode(engine, settings.containers, owner_id)


@contextlib.asynccontextmanager
async def _container_cleanup(containers: ContainerHost | None, incarnation: str) -> AsyncIterator[None]:
    """Remove this worker's containers when the `async with` block ends or this process is killed."""
    if containers is None:
        yield
        return
    async with run_watchdog(containers.engine.url, incarnation) as watchdog:
        try:
            yield
        finally:
            watchdog.is_all_clear = await containers.close()


def _candidate_toolsets(
    settings: ScanSettings, mode: _ContainerMode | None, commands: Mapping[str, InstalledCommand]
) -> dict[str, int]:
    """Return this worker's configured limit of concurrent batches for each toolset.

    The group `container` is left out unless the worker is allowed to run containers. `command` becomes one
    toolset for each installed command.
    """
    slots = dict(settings.toolsets or {**TOOLSETS, Toolset.PROBE.value: count_probe_slots()})
    if mode is None:
        slots.pop(Toolset.CONTAINER, None)
    installed = [command.manifest.toolset for command in commands.values()]
    if count := slots.pop(Toolset.COMMAND, None):
        slots = dict.fromkeys(installed, count) | slots
    for toolset in sorted({*installed} - slots.keys()):
        log.warning("toolset_disabled", toolset=toolset, reason="Add `command` to RUNLANE_WORKER_TOOLSETS.")
    return {
        toolset: count
        for toolset, count in slots.items()
        if toolset in installed or not toolset.startswith(names.COMMAND_TOOLSET_PREFIX)
    }


async def _join_unless_stopped(
    api: WorkerApi, settings: ScanSettings, incarnation: str, stop: asyncio.Event
) -> JoinResponse | None:
    joining = asyncio.create_task(join(api, settings, incarnation))
    stopping = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait([joining, stopping], return_when=asyncio.FIRST_COMPLETED)
        return joining.result() if joining.done() else None
    finally:
        joining.cancel()
        stopping.cancel()


@dataclass(frozen=True, slots=True)
class _WorkerSession:
    """A scan worker's session with the API, from registration to shutdown."""

    settings: ScanSettings
    api: WorkerApi
    programs: ProgramHost
    tools: DetectedTools
    fingerprints: FingerprintFile
    containers: ContainerHost | None
    joined: JoinResponse
    token: CurrentToken
    incarnation: str
    stop: asyncio.Event

    async def run(self) -> None:
        host = self._build_resources()
        # Do this first: an earlier incarnation's results are accepted only until its jobs are released.
        await host.deliverer.redeliver()
        rotator = TokenRotator(self.api, self.settings.state_dir, self.joined.worker_id, self.token)
        poller, versions = self._build_poller(host), self.tools.versions
        control = ControlChannel(
            self.api, host.batches, host.tails, rotator, self.stop, poller, self.fingerprints, versions
        )
        failure = None
        async with asyncio.TaskGroup() as group:
            background = [
                group.create_task(_stop_batches_on_rejection(host.batches, loop))
                for loop in (
                    control.follow_stream(),
                    control.heartbeat_forever(self.joined.heartbeat_s),
                    host.deliverer.redeliver_forever(),
                    host.tails.send_forever(self.api),
                    self._announce_drain(control),
                    keep_templates_current(
                        self.tools, self.programs.launcher, self.settings.template_update_hours
                    ),
                )
            ]
            try:
                await poller.serve(self.stop)
            except JoinFailed as error:
                failure = error  # The worker leaves first, so that no run waits for it.
            for task in background:
                task.cancel()
        await self._leave()
        if failure:
            raise failure

    def _build_resources(self) -> ScanResources:
        spool = Spool(self.settings.state_dir / "spool", self.settings.limits.spool_bytes)
        return ScanResources(
            api=self.api,
            programs=self.programs,
            deliverer=ResultSender(self.api, spool, self.joined.inline_bytes),
            batches=ActiveBatches(),
            worker_id=self.joined.worker_id,
            incarnation=self.incarnation,
            limits=self.settings.limits,
            containers=self.containers,
        )

    def _build_poller(self, host: ScanResources) -> QueuePoller:
        return QueuePoller(
            gateway=GatewayConfig(
                address=self.settings.temporal_address or self.joined.temporal_address,
                namespace=self.joined.temporal_namespace,
                identity=f"{self.joined.worker_id}/{self.incarnation}",
                token=self.token,
                incarnation=self.incarnation,
            ),
            queues=self.joined.queues,
            activities=ScanActivities(host),
            drain_s=self.settings.limits.drain_s,
        )

    async def _announce_drain(self, control: ControlChannel) -> None:
        """Tell the API as soon as this worker starts to shut down, so that no more jobs are routed to it."""
        await self.stop.wait()
        log.info("worker_draining", batches=len(control.batches.executions))
        with contextlib.suppress(Unavailable):
            await control.send_heartbeat()

    async def _leave(self) -> None:
        with contextlib.suppress(Refused, Unavailable, TimeoutError):
            async with asyncio.timeout(_LEAVE_TIMEOUT_S):
                await self.api.leave()
        log.info("worker_left", worker_id=self.joined.worker_id)


async def _stop_batches_on_rejection(batches: ActiveBatches, loop: Coroutine[None, None, None]) -> None:
    """Run a background loop, stopping all batches immediately if the API rejects the worker."""
    try:
        await loop
    except Refused:
        batches.stop_all()
        raise


def _describe_first_error(refusals: BaseExceptionGroup[Refused]) -> str:
    inner: BaseException = refusals
    while isinstance(inner, BaseExceptionGroup):
        inner = inner.exceptions[0]
    return f"{inner.detail} ({inner.code})" if isinstance(inner, Refused) else str(inner)
