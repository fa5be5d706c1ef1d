"""The choice of how this host runs a job's tool: as a probe, a program or a container."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from runlane.core.errors import Defect, Invalid
from runlane.scanning.catalog import TOOLS
from runlane.scanning.protocol import ClaimedBatch
from runlane.scanning.tools import Tool, Toolset
from runlane.scanning.tools.adapters.adapter import Adapter, PerBatch, PerJob
from runlane.scanning.tools.connectors import CommandManifest, Manifest, read_manifest
from runlane.scanning.worker.batch import BatchSpec, ProbeBatch, ToolBatch
from runlane.scanning.worker.browser_batch import BrowserBatch
from runlane.scanning.worker.containers import MIB
from runlane.scanning.worker.containers.host import ContainerHost, short_digest
from runlane.scanning.worker.containers.job import ContainerRunner
from runlane.scanning.worker.program_batches import PerJobBatch, SharedProcessBatch
from runlane.scanning.worker.programs import ProgramHost, ProgramRunner, ToolRunner

type BatchFactory = Callable[[BatchSpec, Callable[[], None]], ToolBatch]


@dataclass(frozen=True, slots=True)
class AvailableTool:
    tool: Tool
    version: str
    create_batch: BatchFactory
    """Creates a batch from its spec and an `on_finished` callback."""


@dataclass(frozen=True, slots=True)
class UnavailableTool:
    """A scan tool that this host cannot run. The worker rejects its jobs, which does not count as a retry."""

    reason: str


def resolve_tool(
    programs: ProgramHost, containers: ContainerHost | None, claimed: ClaimedBatch
) -> AvailableTool | UnavailableTool:
    """Decide how this host runs the tool of a claimed batch, or report why it cannot.

    For a connector, this validates the manifest that the API sent and checks that this host allows its image
    or has installed its command.
    """
    if claimed.connector is not None:
        return _resolve_connector(programs, containers, claimed)
    tool = TOOLS.get(claimed.tool_id)
    if tool is None:
        return UnavailableTool(f"Tool {claimed.tool_id} is unknown to this worker.")
    if tool.runner.programs and tool.name not in programs.versions:
        return UnavailableTool(f"Tool {tool.name} is not installed on this host.")
    version = programs.versions.get(tool.name, tool.version)
    return AvailableTool(tool, version, partial(create_builtin_batch, programs))


def create_builtin_batch(host: ProgramHost, spec: BatchSpec, on_finished: Callable[[], None]) -> ToolBatch:
    if isinstance(spec.tool.runner, Adapter):
        return create_program_batch(host, spec.tool.runner, spec, on_finished)
    if spec.tool.toolset == Toolset.BROWSER:
        return BrowserBatch(host, spec, on_finished)
    return ProbeBatch(host.launcher, spec, on_finished)


def create_program_batch(
    host: ProgramHost, adapter: Adapter, spec: BatchSpec, on_finished: Callable[[], None] = lambda: None
) -> PerJobBatch | SharedProcessBatch:
    match adapter.execution:
        case PerJob() as mode:
            runner = ProgramRunner(host, adapter, spec.mark, spec.limits.batch_output_bytes)
            return PerJobBatch(runner, spec, adapter, mode, on_finished)
        case PerBatch() as mode:
            return SharedProcessBatch(host, spec, adapter, mode, on_finished)


def _resolve_connector(
    programs: ProgramHost, containers: ContainerHost | None, claimed: ClaimedBatch
) -> AvailableTool | UnavailableTool:
    try:
        manifest = read_manifest(claimed.connector)
    except Invalid as error:
        return UnavailableTool(f"{error.detail}: {error.fields}")
    # Workspace connectors have a suffix, because several workspaces may use the same slug.
    if claimed.tool_id != manifest.slug and not claimed.tool_id.startswith(f"{manifest.slug}_"):
        return UnavailableTool(f"The manifest of {manifest.slug} does not match tool {claimed.tool_id}.")
    if isinstance(manifest, CommandManifest):
        return _resolve_command(programs, manifest)
    if containers is None:
        return UnavailableTool(
            "This worker cannot run tools in containers. It needs a container engine and "
            "RUNLANE_CONTAINER_ALLOWED_IMAGES."
        )
    if manifest.digest not in containers.settings.allowed_digests:
        return UnavailableTool(
            f"Image {short_digest(manifest.digest)} of {manifest.slug} is not allowed on this host."
        )
    return _build_connector_tool(
        manifest,
        manifest.adapter(),
        lambda spec: ContainerRunner(containers, manifest, spec.timeout_s, claimed.run_id),
    )


def _resolve_command(host: ProgramHost, registered: CommandManifest) -> AvailableTool | UnavailableTool:
    command = host.commands.get(registered.slug)
    if command is None:
        return UnavailableTool(f"Connector {registered.slug} is not in this worker's RUNLANE_CONNECTOR_DIR.")
    # The server chose the jobs and checked permissions by its copy, which may falsely claim `read_only`.
    installed = command.manifest.as_json()
    if keys := [key for key, value in registered.as_json().items() if value != installed[key]]:
        return UnavailableTool(
            f"The registered manifest of {registered.slug} differs from this worker's in: {', '.join(keys)}. "
            "Register the current one with `runlane config connector create`, and restart the worker with it."
        )
    adapter, output_bytes = command.adapter(), command.manifest.limits.output_mb * MIB
    return _build_connector_tool(
        command.manifest, adapter, lambda spec: ProgramRunner(host, adapter, spec.mark, output_bytes)
    )


def _build_connector_tool(
    manifest: Manifest, adapter: Adapter, create_runner: Callable[[BatchSpec], ToolRunner]
) -> AvailableTool:
    mode = adapter.execution
    if not isinstance(mode, PerJob):
        raise Defect(
            f"Internal error: the connector '{manifest.slug}' is set up to run several jobs in one "
            "process, which is not supported."
        )

    def create_batch(spec: BatchSpec, on_finished: Callable[[], None]) -> ToolBatch:
        return PerJobBatch(create_runner(spec), spec, adapter, mode, on_finished)

    return AvailableTool(manifest.tool(), manifest.version, create_batch)
