"""The `runlane admin sweep` commands, which list and run the sweeps.

They connect to Temporal directly, so they work without an API key.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from runlane.cli.commands.keys import load_settings
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag
from runlane.cli.output import Column, note, print_json, print_rows
from runlane.core.durations import describe_duration

if TYPE_CHECKING:
    from temporalio.client import Client

    from runlane.maintenance.model import Sweep
    from workflows.sweeps import SweepResult

app = typer.Typer(no_args_is_help=True, help="Inspect and run sweeps: scheduled recovery and cleanup.")

SHUTDOWN_DELAY_S = 0.2

SWEEP_COLUMNS = (
    Column("SWEEP", "name"), Column("EVERY", "every"), Column("PAUSED", "is_paused"),
    Column("LAST", "last_at"), Column("NEXT", "next_at"), Column("DESCRIPTION", "description"),
)  # fmt: skip
PART_COLUMNS = (
    Column("PART", "part"), Column("EXAMINED", "examined"), Column("CHANGED", "changed"),
    Column("FAILED", "failed"),
)  # fmt: skip


@app.command("list")
def list_sweeps(as_json: JsonFlag = False) -> None:
    """List the sweeps with their schedules and latest results."""
    rows = asyncio.run(_list())
    if as_json:
        print_json(rows)
    else:
        print_rows(rows, SWEEP_COLUMNS)


@app.command("run")
def run(
    name: Annotated[str, typer.Argument(help="Name from `runlane admin sweep list`.")],
    as_json: JsonFlag = False,
) -> None:
    """Run a sweep now, even if it is paused, and show its result."""
    parts = asyncio.run(_run(name))
    if as_json:
        print_json({"name": name, "parts": parts})
    else:
        print_rows(parts, PART_COLUMNS)


async def _list() -> list[dict[str, object]]:
    from runlane.maintenance.model import SWEEPS

    async with _temporal() as client:
        return [await _row(client, sweep) for sweep in SWEEPS.values()]


async def _row(client: Client, sweep: Sweep) -> dict[str, object]:
    from workflows.sweep_schedules import get_latest_result, read_schedule

    state = await read_schedule(client, sweep)
    result = await get_latest_result(client, state)
    return {
        "name": sweep.name,
        "description": sweep.description,
        "every": describe_duration(int(sweep.every.total_seconds())),
        "every_s": int(sweep.every.total_seconds()),
        "exists": state.exists,
        "is_paused": state.is_paused,
        "note": state.note,
        "workflow_id": state.recent[-1] if state.recent else "",
        "last_at": state.last_at.isoformat() if state.last_at else None,
        "next_at": state.next_at.isoformat() if state.next_at else None,
        "parts": _parts(result) if result is not None else None,
    }


async def _run(name: str) -> list[dict[str, object]]:
    from temporalio.client import WorkflowFailureError
    from temporalio.service import RPCError, RPCStatusCode

    from runlane.maintenance.model import SWEEPS
    from workflows.sweep_schedules import run_now, wait_for_result

    if name not in SWEEPS:
        raise CommandError(
            f"Sweep {name!r} not found.",
            ExitCode.NOT_FOUND,
            hint="runlane admin sweep list",
        )
    async with _temporal() as client:
        try:
            workflow_id = await run_now(client, SWEEPS[name])
            note(f"Started {workflow_id}.")
            return _parts(await wait_for_result(client, workflow_id))
        except WorkflowFailureError as error:
            raise CommandError(f"Sweep {name!r} failed: {error.cause}", ExitCode.RUN_FAILED) from error
        except TimeoutError as error:
            raise CommandError(
                f"Timed out waiting for sweep {name!r} to start. Its previous run may still be "
                "in progress. Check with `runlane admin sweep list`.",
                ExitCode.TIMED_OUT,
            ) from error
        except RPCError as error:
            if error.status is not RPCStatusCode.NOT_FOUND:
                raise
            message = (
                f"Sweep {name!r} has no Temporal schedule yet. Start `runlane admin serve core`, "
                "which creates it."
            )
            raise CommandError(message, ExitCode.NOT_FOUND, hint="runlane admin serve core") from error


def _parts(result: SweepResult) -> list[dict[str, object]]:
    return [{"part": part, **asdict(report)} for part, report in result.parts.items()]


@asynccontextmanager
async def _temporal() -> AsyncIterator[Client]:
    from temporalio.service import RPCError

    from runlane.clients import temporal

    settings = load_settings()
    if not settings.temporal_address:
        message = (
            "Temporal is not configured. Set RUNLANE_TEMPORAL_ADDRESS or start Runlane with `runlane up`."
        )
        raise CommandError(message, ExitCode.UNREACHABLE, hint="runlane up")
    try:
        yield await temporal.connect(settings.temporal)
    except (RPCError, RuntimeError) as error:
        raise CommandError(f"The Temporal request failed: {error}", ExitCode.UNREACHABLE) from error
    finally:
        # The process aborts if an SDK thread is still delivering a result at interpreter shutdown.
        # The SDK offers no way to wait for that thread.
        await asyncio.sleep(SHUTDOWN_DELAY_S)
