"""The `runlane worker` commands."""

import os
from typing import Annotated, Final

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.commands import keys, processes
from runlane.cli.options import JsonFlag, Limit, Reason, Sort
from runlane.cli.output import (
    Column,
    Listing,
    note,
    print_created,
    print_list,
    print_resource,
    print_result,
)

app = typer.Typer(no_args_is_help=True, help="Run workers and manage the scan worker fleet.")
app.command("queue")(processes.queue)
app.command("scan")(processes.scan)

COLUMNS: Final = (
    Column("ID", "id"), Column("WORKER", "name"), Column("STATUS", "status"), Column("NETWORK", "network_id"),
    Column("TOOLSETS", "toolsets"), Column("NOT POLLING", "not_polling"),
    Column("HEARTBEAT", "heartbeat_at"),
)  # fmt: skip
_DETAIL_FIELDS: Final = (
    *("id", "name", "status", "network_id", "drained_at", "jobs", "slots", "tools", "version", "protocol"),
    *("not_polling", "heartbeat_at", "key_id", "joined_at", "left_at", "deleted_at"),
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
    hours: Annotated[int, typer.Option("--hours", min=1, max=720, help="Hours until it expires.")] = 24,
    workspace: Annotated[
        str | None, typer.Option("--workspace", "-w", help="Name or ID, on the server without an API key.")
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
def list_workers(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List the workspace's scan workers."""
    print_list(Listing("/v1/workers", COLUMNS, limit, sort, as_json))


@app.command("show")
def show(worker: WorkerRef, as_json: JsonFlag = False) -> None:
    """Show a scan worker and its number of running jobs."""
    with open_client() as client:
        found = client.get(f"/v1/workers/{client.resolve('/v1/workers', worker)}")
    print_resource(
        found, [(key.upper().replace("_", " "), found[key]) for key in _DETAIL_FIELDS], as_json=as_json
    )


@app.command("drain")
def drain(
    worker: WorkerRef, shared: Shared = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Stop assigning jobs to a scan worker. Running jobs finish."""
    result = _perform(worker, "drain", shared, reason)
    print_result(result, _status_message(result, "is draining", "was already drained"), as_json=as_json)


@app.command("undrain")
def undrain(
    worker: WorkerRef, shared: Shared = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Resume assigning jobs to a scan worker after `runlane worker drain`."""
    result = _perform(worker, "undrain", shared, reason)
    print_result(result, _status_message(result, "accepts jobs again", "was not drained"), as_json=as_json)


@app.command("revoke")
def revoke(
    worker: WorkerRef, shared: Shared = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Permanently revoke a scan worker's credential and reassign its jobs."""
    result = _perform(worker, "revoke", shared, reason)
    print_result(result, _status_message(result, "is revoked", "was already revoked"), as_json=as_json)


@app.command("delete")
def delete(
    worker: WorkerRef, shared: Shared = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Delete a scan worker that is offline or revoked. Its job history is kept."""
    result = _perform(worker, "delete", shared, reason)
    print_result(result, _status_message(result, "is deleted", "was already deleted"), as_json=as_json)


@app.command("rotate")
def rotate(
    worker: WorkerRef, shared: Shared = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Rotate a scan worker's credential without interrupting its jobs."""
    result = _perform(worker, "rotate", shared, reason)
    print_result(result, f"Requested credential rotation for worker {result['worker_id']}.", as_json=as_json)


def _perform(worker: str, verb: str, shared: bool, reason: str | None) -> Json:
    with open_client() as client:
        if shared:
            path = f"/v1/platform/workers/{worker}"
        else:
            path = f"/v1/workers/{client.resolve('/v1/workers', worker)}"
        if verb == "delete":
            return client.delete(path, reason)
        return client.post(f"{path}/{verb}", {"reason": reason})


def _status_message(result: Json, changed: str, unchanged: str) -> str:
    return f"Worker {result['worker_id']} {changed if result['changed'] else unchanged}."
