"""Selection of the way a claimed tool runs on this host: as a probe, a program or a container."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from runlane.core.errors import Defect, Invalid
from runlane.protocol import Claimed
from runlane.scanner.batch import Batch, BatchSpec, StreamBatch
from runlane.scanner.containers.host import ContainerHost, short
from runlane.scanner.containers.job import ContainerRunner
from runlane.scanner.program_batches import EachBatch, ManyBatch
from runlane.scanner.programs import ProgramHost, ProgramRunner
from runlane.tools import TOOLS, Tool
from runlane.tools.adapters import ADAPTERS
from runlane.tools.adapters.adapter import PerBatch, PerJob
from runlane.tools.connectors import read_manifest

Begin: TypeAlias = Callable[[BatchSpec, Callable[[], None]], Batch]


@dataclass(frozen=True, slots=True)
class Carried:
    tool: Tool
    version: str
    begin: Begin
    """Creates a batch from its spec and an `on_finished` callback."""


@dataclass(frozen=True, slots=True)
class NotCarried:
    """A tool that this host cannot run. Its jobs are rejected without charging an attempt."""

    reason: str


def carry(programs: ProgramHost, containers: ContainerHost | None, claimed: Claimed) -> Carried | NotCarried:
    """Decide whether and how to run a claim's tool, revalidating everything that the API sent."""
    if claimed.connector is not None:
        return _connector(containers, claimed)
    tool = TOOLS.get(claimed.tool_id)
    if tool is None:
        return NotCarried(f"Tool {claimed.tool_id} is unknown to this worker.")
    adapter = ADAPTERS.get(tool.name)
    if adapter is None:
        return Carried(tool, tool.version, lambda spec, ended: StreamBatch(programs.launcher, spec, ended))
    if tool.name not in programs.versions:
        return NotCarried(f"Tool {tool.name} is not installed on this host.")

    def begin(spec: BatchSpec, ended: Callable[[], None]) -> Batch:
        match adapter.execution:
            case PerJob() as way:
                runner = ProgramRunner(programs, adapter, spec.mark, spec.limits.batch_output_bytes)
                return EachBatch(runner, spec, adapter, way, ended)
            case PerBatch() as way:
                return ManyBatch(programs, spec, adapter, way, ended)

    return Carried(tool, programs.versions[tool.name], begin)


def _connector(containers: ContainerHost | None, claimed: Claimed) -> Carried | NotCarried:
    if containers is None:
        return NotCarried("Container mode is disabled on this host.")
    try:
        manifest = read_manifest(claimed.connector)
    except Invalid as error:
        return NotCarried(f"{error.detail}: {error.fields}")
    # Workspace connectors have a suffix, because several workspaces may use the same slug.
    if claimed.tool_id != manifest.slug and not claimed.tool_id.startswith(f"{manifest.slug}_"):
        return NotCarried(f"The manifest of {manifest.slug} does not match tool {claimed.tool_id}.")
    if manifest.digest not in containers.settings.allowed:
        return NotCarried(f"Image {short(manifest.digest)} of {manifest.slug} is not allowed on this host.")
    adapter = manifest.adapter()
    way = adapter.execution
    if not isinstance(way, PerJob):
        raise Defect("A connector must run one container per job.")

    def begin(spec: BatchSpec, ended: Callable[[], None]) -> Batch:
        runner = ContainerRunner(containers, manifest, spec.timeout_s, claimed.run_id)
        return EachBatch(runner, spec, adapter, way, ended)

    return Carried(manifest.tool(), manifest.version, begin)
