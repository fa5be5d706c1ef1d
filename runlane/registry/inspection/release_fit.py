"""Whether a release could execute the remaining steps of one run."""

from uuid import UUID

from runlane.core.offload import run_in_thread
from runlane.db.connection import Connection
from runlane.registry.compatibility.step_fit import RunFit
from runlane.registry.compatibility.stored_runs import CodeLoader, has_large_values


async def find_misfits(conn: Connection, workspace_id: UUID, run_id: UUID, release: str) -> dict[str, str]:
    """Return why a release cannot execute a run's remaining steps, by step. `conn` needs the system role."""
    loader = CodeLoader(conn, workspace_id)
    code = await loader.load(release)
    run = (await loader.load_runs([run_id]))[run_id]
    fit = RunFit(await loader.expand(run) if has_large_values(run) else run, code, loader.releases)
    return await run_in_thread(workspace_id, lambda: {step: str(why) for step, why in fit.list_misfits()})
