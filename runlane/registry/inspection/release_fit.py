"""How one run fits a release: the steps that it could not execute, and the values that it converts."""

from collections.abc import Iterator
from uuid import UUID

from runlane.core.offload import run_in_thread
from runlane.core.read_models import described, read_model
from runlane.db.connection import Connection
from runlane.registry.compatibility.step_fit import RunFit
from runlane.registry.compatibility.stored_runs import CodeLoader, has_large_values
from runlane_sdk._engine.arguments import INPUT
from runlane_sdk._values.untyped import wrap


@read_model
class ConvertedValue:
    """A value that steps get in another form than the one in which it was stored."""

    source: str = described("`$input`, or a step.")
    subject_id: UUID | None = described("For a step, the `subject_id` of its result.")
    is_converted: bool = described("If false, no step has needed it yet, and `value` is what to convert.")
    value: object
    snapshot: str | None = described("For the Python SDK: what the value's JSON lacks, such as its classes.")


@read_model
class ConvertedValues:
    """The values of a run that the current release converts."""

    values: list[ConvertedValue]


async def find_misfits(conn: Connection, workspace_id: UUID, run_id: UUID, release: str) -> dict[str, str]:
    """Return why a release cannot execute a run's remaining steps, by step. `conn` needs the system role."""
    fit = await _load_fit(conn, workspace_id, run_id, release)
    return await run_in_thread(workspace_id, lambda: {step: str(why) for step, why in fit.list_misfits()})


async def list_converted(conn: Connection, workspace_id: UUID, run_id: UUID, release: str) -> ConvertedValues:
    """Return the values that a release does not read as they are. `conn` needs the system role."""
    fit = await _load_fit(conn, workspace_id, run_id, release)
    return ConvertedValues(values=await run_in_thread(workspace_id, lambda: list(_describe_converted(fit))))


def _describe_converted(fit: RunFit) -> Iterator[ConvertedValue]:
    for source in (INPUT, *fit.run.results):
        for key, stored in fit.list_convertible(source).items():
            output = next(iter(stored.outputs), None)
            if output or not stored.original:
                yield ConvertedValue(
                    source=source,
                    subject_id=None if source == INPUT else UUID(key.rpartition("/")[2]),
                    is_converted=output is not None,
                    value=output.value if output else wrap(stored.latest),
                    snapshot=output.snapshot if output else None,
                )


async def _load_fit(conn: Connection, workspace_id: UUID, run_id: UUID, release: str) -> RunFit:
    loader = CodeLoader(conn, workspace_id)
    code = await loader.load(release)
    run = (await loader.load_runs([run_id]))[run_id]
    return RunFit(await loader.expand(run) if has_large_values(run) else run, code, loader.releases)
