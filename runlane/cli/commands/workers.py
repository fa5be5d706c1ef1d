"""The `runlane worker` commands."""

import os
from typing import Annotated, Final

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.commands import keys, processes
from runlane.cli.options import JsonFlag, Limit, Reason, Sort, without_none
from runlane.cli.output import (
    Column,
    note,
    print_all,
    print_created,
    print_json,
    print_result,
    print_rows,
)

app = typer.Typer(no_args_is_help=True, help="Run and manage the workers that execute tasks and scans.")
app.command("queue")(processes.queue)
app.command("scan")(processes.scan)

COLUMNS: Final = (
    Column("ID", "id"), Column("SCAN WORKER", "name"), Column("STATUS", "status"),
    Column("NETWORK", "network_id"), Column("TOOLSETS", "toolsets"), Column("NOT POLLING", "not_polling"),
    Column("RELEASE", "version"), Column("HEARTBEAT", "heartbeat_at"),
)  # fmt: skip
QUEUE_COLUMNS: Final = (
    Column("QUEUE WORKER", "name"), Column("STATUS", "status"), Column("RUNNING", "running"),
    Column("HEARTBEAT", "heartbeat_at"), Column("CAN RUN", "tasks"),
)  # fmt: skip
STEP_COLUMNS: Final = (
    Column("STEP", "step_id"),
    Column("RUNS", "run"),
    Column("WORKERS", "workers"),
    Column("REMEDY", "remedy"),
)

WorkerRef = Annotated[str, typer.Argument(metavar="WORKER", help="Worker ID or ID suffix.")]
Shared = Annotated[
    bool, typer.Option("--platform", help="Select a shared worker by its full ID. Requires a platform key.")
]


@app.command("invite")
def invite(
    name: Annotated[str | None, typer.Argument(help="The worker's name. Defaults to its host name.")] = None,
    network: Annotated[
        str | None, typer.Option("--network", help="Bind the worker to this internal network.")
    ] = None,
    hours: Annotated[
        int, typer.Option("--hours", min=1, max=720, help="Hours until the invitation expires.")
    ] = 24,
    workspace: Annotated[
        str | None,
        typer.Option(
            "--workspace",
            "-w",
            help="The workspace's name or ID. Use this on the server when you have no API key.",
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Print the command that enrolls one scan worker."""
    from runlane.settings import Settings

    body: Json = {"name": name, "network": network, "hours": hours}
    has_key = os.environ.get("RUNLANE_API_KEY") or os.environ.get("RUNLANE_PROFILE")
    if workspace or (not has_key and Settings.load().database_system_url):
        created = keys.create_worker_invitation(workspace or "default", body)
    else:
        with open_client() as client:
            created = dict(client.post("/v1/worker-invitations", body))
    for warning in created["warnings"]:
        note(f"warning: {warning}")
    message = f"Run this on the worker's machine within {hours} h. It enrolls one worker and is shown once."
    print_created(created, created["command"], message, as_json=as_json)


@app.command("list")
def list_workers(
    run: Annotated[
        str | None, typer.Option(help="Show which workers can execute each step of this run.")
    ] = None,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List queue workers with their tasks, and scan workers with their toolsets."""
    with open_client() as client:
        if run:
            print_all(f"/v1/runs/{client.resolve('/v1/runs', run)}/workers", STEP_COLUMNS, as_json=as_json)
            return
        queue_workers = get_field(client.get("/v1/queue-workers"), "items", list[Json])
        scanners = list(client.items("/v1/workers", without_none(sort=sort), limit + 1))
    if as_json:
        print_json({"items": scanners[:limit], "queue_workers": queue_workers})
    else:
        if queue_workers:
            print_rows(queue_workers, QUEUE_COLUMNS)
            print()
        if scanners or not queue_workers:
            print_rows(scanners[:limit], COLUMNS)
    if len(scanners) > limit:
        note(f"Showing the first {limit} scan workers. Increase --limit to see more.")


@app.command("revoke")
def revoke(
    worker: WorkerRef, shared: Shared = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Permanently revoke a scan worker's credential and reassign its jobs."""
    with open_client() as client:
        path = (
            f"/v1/platform/workers/{worker}"
            if shared
            else f"/v1/workers/{client.resolve('/v1/workers', worker)}"
        )
        result = client.post(f"{path}/revoke", {"reason": reason})
    state = "is revoked" if result["changed"] else "was already revoked"
    print_result(result, f"Worker {result['worker_id']} {state}.", as_json=as_json)
