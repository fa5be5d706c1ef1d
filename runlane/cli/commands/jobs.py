"""The `runlane job` commands."""

import json
import time
from typing import Annotated

import typer

from runlane.cli.choices import choices
from runlane.cli.client import Json, get_field, open_client, parse_sse
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import (
    JobId,
    JsonFlag,
    Limit,
    Reason,
    Sort,
    confirm_cancel,
    scope_query,
    with_scope,
    without_none,
)
from runlane.cli.output import (
    Column,
    Listing,
    escape_controls,
    format_scope,
    note,
    print_created,
    print_fields,
    print_json,
    print_list,
    print_result,
    print_rows,
)
from runlane.cli.step_output import format_value, print_logs

app = typer.Typer(
    no_args_is_help=True, help="Inspect, cancel and rerun jobs, the units of work within a run's steps."
)

PATH = "/v1/jobs"
POLL_INTERVAL_S = 0.5
COLUMNS = (
    Column("ID", "id"), Column("STEP", "step_id"), Column("TOOL", "tool_id"), Column("STATUS", "status"),
    Column("HOST", "host"), Column("PORT", "port"),
    Column("ATTEMPT", "attempt"), Column("FAILURES", "failures"), Column("REASON", "reason"),
    Column("CREATED", "created_at"), Column("COMPLETED", "completed_at"),
)  # fmt: skip
ATTEMPT_COLUMNS = (
    Column("ATTEMPT", "attempt"), Column("WORKER", "worker_id"), Column("CLAIMED", "claimed_at"),
    Column("ENDED", "ended_at"), Column("OUTCOME", "outcome"), Column("CHARGED", "charged"),
)  # fmt: skip
ERROR_COLUMNS = (
    Column("ATTEMPT", "attempt"), Column("OUTCOME", "outcome"), Column("COUNT", "occurrences"),
    Column("MESSAGE", "message"),
)  # fmt: skip


@app.command("list")
@with_scope
def list_jobs(
    scope: Json,
    run: Annotated[str | None, typer.Option("--run", help="Filter by run (ID, ID suffix or @last).")] = None,
    step: Annotated[str | None, typer.Option("--step", help="Filter by step.")] = None,
    tool: Annotated[str | None, typer.Option("--tool", help="Filter by tool.")] = None,
    status: Annotated[
        list[str] | None, typer.Option("--status", help="Filter by status. Repeatable.")
    ] = None,
    retried: Annotated[bool, typer.Option("--retried", help="Show only jobs with several attempts.")] = False,
    worker: Annotated[
        str | None, typer.Option("--worker", help="Filter by scan worker (ID or ID suffix).")
    ] = None,
    category: Annotated[str | None, typer.Option("--category", help="Filter by tool category.")] = None,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List jobs, newest first."""
    query: dict[str, str | int | list[str]] = {"status": status or [], **scope_query(scope)}
    query |= without_none(step=step, tool=tool, category=category, retried="true" if retried else None)
    for name, reference in {"run": run, "worker": worker}.items():
        if reference is not None:
            with open_client() as client:
                query[name] = client.resolve(f"/v1/{name}s", reference)
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json), query)


@app.command("show")
def show(job: JobId, as_json: JsonFlag = False) -> None:
    """Show a job with its result or record counts, attempts and errors."""
    with open_client() as client:
        found = client.get(f"{PATH}/{client.resolve(PATH, job)}")
    if as_json:
        print_json(found)
        return
    fields = [(column.heading, found[column.key]) for column in COLUMNS]
    if item_id := found["work_item_id"]:
        fields.append(("WORK ITEM", f"{item_id} (its log: runlane work show {item_id})"))
    if found["result"] is not None:
        fields.append(("RESULT", format_value(found["run_id"], found["result"])))
    for attempt in get_field(found, "attempts", list[Json]):
        if attempt["outcome"] == "completed" and attempt["summary"]:
            fields += _describe_records(get_field(attempt, "summary", Json))
    print_fields(fields)
    for title, columns in (("attempts", ATTEMPT_COLUMNS), ("errors", ERROR_COLUMNS)):
        if rows := get_field(found, title, list[Json]):
            print(f"\n{title}")
            print_rows(rows, columns)


def _describe_records(summary: Json) -> list[tuple[str, object]]:
    counts = "{read} read = {merged} merged ({new} new) + {duplicate} duplicate + {rejected} rejected"
    reasons = get_field(summary, "reasons", Json)
    return [
        *([("NOTE", summary["note"])] if summary["note"] else []),
        ("RECORDS", counts.format_map(summary)),
        *(("REJECTED", f"{count}: {reason}") for reason, count in reasons.items()),
    ]


@app.command("cancel")
@with_scope
def cancel(
    scope: Json,
    job: Annotated[str | None, typer.Argument(help="Job ID, ID suffix or @last.")] = None,
    run: Annotated[str | None, typer.Option("--run", help="Filter by run (ID, ID suffix or @last).")] = None,
    step: Annotated[str | None, typer.Option("--step", help="Filter by step.")] = None,
    tool: Annotated[str | None, typer.Option("--tool", help="Filter by tool.")] = None,
    status: Annotated[
        str | None,
        typer.Option(help=f"Only {choices('runlane.registry.lifecycle.states:UnfinishedJobStatus')} jobs."),
    ] = None,
    reason: Reason = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until all jobs are cancelled.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Cancel one job or all matching unfinished jobs. This cannot be undone."""
    filters = without_none(run=run, step=step, tool=tool, status=status)
    if (job is None) is (not filters and not scope):
        raise CommandError("Specify either a job ID or filter options, but not both.", ExitCode.USAGE)
    with open_client() as client:
        if job is not None:
            result = client.post(f"{PATH}/{client.resolve(PATH, job)}/cancel", {"reason": reason})
            message = (
                f"Cancelled job {result['job_id']}."
                if result["changed"]
                else "The job was already cancelled."
            )
            if result["continues"]:
                message += f" {result['continues']}"
            print_result(result, message, as_json=as_json)
            return
        if run is not None:
            filters["run"] = client.resolve("/v1/runs", run)
        confirm_cancel("job", filters | ({"scope": format_scope(scope)} if scope else {}), yes=yes)
        operation = client.post(
            f"{PATH}/cancel", {**filters, "scope": scope, "reason": reason}, idempotent=True
        )
        while wait and operation["finished_at"] is None:
            note(f"Cancelled {operation['changed']} jobs so far.")
            time.sleep(POLL_INTERVAL_S)
            operation = client.get(f"/v1/operations/{operation['id']}")
    message = f"Cancelled {operation['changed']} jobs."
    if operation["finished_at"] is None:
        message = (
            f"Cancellation is in progress. Follow it with `runlane api GET operations/{operation['id']}`."
        )
    print_result(operation, message, as_json=as_json)


@app.command("rerun")
def rerun(
    job: JobId,
    follow: Annotated[
        bool, typer.Option("--follow", help="If a new run is created, also run dependent steps.")
    ] = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Run a finished job again.

    The job is repeated in its original run if its step is still in progress. Otherwise a scan job gets a new
    run. For a task whose step has ended, use `runlane run rerun --from STEP`.
    """
    with open_client() as client:
        path = f"{PATH}/{client.resolve(PATH, job)}/rerun"
        result = client.post(path, {"follow": follow, "reason": reason}, idempotent=True)
    print_created(result, result["job_id"], f"Queued in run {result['run_id']}.", as_json=as_json)


@app.command("tail")
def tail(job: JobId, as_json: JsonFlag = False) -> None:
    """Follow a job's output. Ctrl-C stops following; the job keeps running."""
    try:
        with open_client() as client:
            found = client.get(f"{PATH}/{client.resolve(PATH, job)}")
            if found["tool_id"] == "task":
                query = {"step": str(found["step_id"]), "job": str(found["id"])}
                print_logs(client, str(found["run_id"]), query, follow=True, as_json=as_json)
                return
            path = f"{PATH}/{found['id']}/tail"
            with client.streamed(path) as response:
                for name, _, value in parse_sse(response.iter_bytes()):
                    if name:
                        _print_tail_event(name, json.loads(value), as_json=as_json)
    except KeyboardInterrupt:
        raise typer.Exit(ExitCode.INTERRUPTED) from None


def _print_tail_event(event: str, data: dict[str, object], *, as_json: bool) -> None:
    if event == "signed-out":
        raise CommandError(
            "The API key has expired or was revoked. Use another key.", ExitCode.UNAUTHENTICATED
        )
    if as_json:
        print_json({"event": event, **data})
    elif event == "line":
        print(escape_controls(data["text"]), flush=True)
    elif event == "state":
        note(f"The job is {data['status']} (attempt {data['attempt']}).")
