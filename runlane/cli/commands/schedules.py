"""The `runlane schedule` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import (
    DEFAULT_DEFINITION,
    PRIORITIES,
    Changed,
    Definition,
    Inputs,
    JsonFlag,
    Limit,
    MaxAge,
    Options,
    Reason,
    RunKey,
    RunTimeout,
    Sort,
    by_change,
    duration_option,
    new_run,
    parse_options,
    read_definition,
    read_inputs,
    scope_query,
    select_run_scope,
    with_scope,
)
from runlane.cli.output import (
    Column,
    Listing,
    format_scope,
    print_created,
    print_fields,
    print_json,
    print_list,
    print_result,
)

app = typer.Typer(no_args_is_help=True, help="Run workflows and scans on a cron schedule or at an interval.")


def _describe_scope(scope: Json) -> str | None:
    """A schedule that scans always has a scope, so an empty one means no hosts instead of all hosts."""
    return format_scope(scope) if any(scope.values()) else None


PATH: Final = "/v1/schedules"
COLUMNS = (
    Column("ID", "id"), Column("NAME", "name"),
    Column("WORKFLOW", "run.definition", describe=lambda inline: inline.get("name")),
    Column("CRON", "spec.cron"), Column("INTERVAL (s)", "spec.every_s"), Column("ZONE", "spec.time_zone"),
    Column("NEXT", "next_firings"), Column("SCOPE", "run.scope", describe=_describe_scope),
    Column("PAUSED", "paused_at"), Column("BY", "created_by"),
)  # fmt: skip

ScheduleId = Annotated[str, typer.Argument(help="Schedule name, ID or @last.")]
Cron = Annotated[str | None, typer.Option(help="Five-field cron expression, or a shortcut such as @daily.")]
Every = Annotated[int | None, duration_option("Time between runs, instead of --cron.")]
TimeZone = Annotated[str | None, typer.Option(help="Time zone, such as Europe/Berlin.")]
Overlap = Annotated[
    str | None,
    typer.Option(
        help="What to do if the previous run has not finished: "
        f"{choices('runlane.core.schedule_spec:Overlap')}."
    ),
]
Jitter = Annotated[int | None, duration_option("Maximum random delay before each run.")]
CatchUp = Annotated[int | None, duration_option("Maximum delay for starting a missed run.")]
EndsAt = Annotated[str | None, typer.Option(help="End of the schedule (ISO 8601).")]
Priority = Annotated[str | None, typer.Option(help=f"Priority of the scheduled runs: {PRIORITIES}.")]


@app.command("create")
@with_scope
def create(
    name: Annotated[str, typer.Argument(help="Schedule name, unique in the workspace.")],
    scope: Json,
    definition: Definition = DEFAULT_DEFINITION,
    cron: Cron = None,
    every: Every = None,
    time_zone: TimeZone = "UTC",
    overlap: Overlap = "skip",
    jitter: Jitter = None,
    catch_up: CatchUp = None,
    ends_at: EndsAt = None,
    priority: Priority = "normal",
    changed: Changed = None,
    max_age: MaxAge = None,
    options: Options = None,
    inputs: Inputs = None,
    key: RunKey = None,
    timeout: RunTimeout = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a schedule from a cron expression or an interval."""
    changes = {"cron": cron, "every_s": every, "jitter_s": jitter, "catch_up_s": catch_up, "ends_at": ends_at}
    body: Json = {"name": name, "time_zone": time_zone, "overlap": overlap, "priority": priority}
    body |= {"key": key, "timeout_s": timeout}
    body |= {field: value for field, value in changes.items() if value is not None}
    with open_client() as client:
        body |= (
            new_run(definition, options) | by_change(changed, max_age) | select_run_scope(definition, scope)
        )
        body["input"] = read_inputs(client, body["definition"], inputs)
        created = client.post(PATH, body, idempotent=True)
    _print(created, as_json)


@app.command("update")
@with_scope
def update(
    schedule: ScheduleId,
    scope: Json,
    name: Annotated[str | None, typer.Option("--name", help="New name.")] = None,
    definition: Annotated[
        str | None, typer.Option("--definition", "-d", help="The workflow to run, as a name or a file.")
    ] = None,
    cron: Cron = None,
    every: Every = None,
    time_zone: TimeZone = None,
    overlap: Overlap = None,
    jitter: Jitter = None,
    catch_up: CatchUp = None,
    ends_at: EndsAt = None,
    priority: Priority = None,
    changed: Changed = None,
    max_age: MaxAge = None,
    options: Options = None,
    inputs: Inputs = None,
    key: RunKey = None,
    timeout: RunTimeout = None,
    as_json: JsonFlag = False,
) -> None:
    """Update a schedule. Takes the same options as `create`; options that you omit stay unchanged."""
    changes = {
        "name": name, "cron": cron, "every_s": every, "time_zone": time_zone, "overlap": overlap,
        "jitter_s": jitter, "catch_up_s": catch_up, "ends_at": ends_at, "priority": priority,
        "key": key, "timeout_s": timeout,
    }  # fmt: skip
    body: Json = {field: value for field, value in changes.items() if value is not None}
    body |= by_change(changed, max_age)
    if definition is not None:
        body["definition"] = read_definition(definition)
    if options:
        body["config"] = parse_options(options)
    if scope:
        body["scope"] = scope
    with open_client() as client:
        path = f"{PATH}/{client.resolve_name(PATH, schedule)}"
        if inputs:
            body["input"] = read_inputs(
                client,
                body.get("definition") or get_field(client.get(path), "run", dict[str, object])["definition"],
                inputs,
            )
        result = client.patch(path, body)
    _print(result, as_json)


@app.command("run")
def run(schedule: ScheduleId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Start a scheduled run now, even if the schedule is paused.

    If the previous run is still running, the schedule's overlap policy applies and may skip the new run.
    """
    with open_client() as client:
        path = f"{PATH}/{client.resolve_name(PATH, schedule)}/run"
        fired = client.post(path, {"reason": reason}, idempotent=True)
    message = f"{fired['outcome']}: {fired['reason']}" if fired["reason"] else str(fired["outcome"])
    print_created(fired, fired["run_id"] or "", message, as_json=as_json)


@app.command("backfill")
def backfill(
    schedule: ScheduleId,
    start: Annotated[
        str | None, typer.Option("--from", help="The first date or time, such as 2027-01-01.")
    ] = None,
    end: Annotated[str | None, typer.Option("--to", help="The last date or time. Defaults to now.")] = None,
    cancel: Annotated[bool, typer.Option("--cancel", help="Skip the times that are still waiting.")] = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Start a schedule's runs for past times, one after the other.

    A time that already has a run gets no second one. Dates are in the schedule's time zone.
    """
    if bool(start or end) if cancel else not start:
        raise CommandError("Pass either --from with the first date, or only --cancel.", ExitCode.USAGE)
    with open_client() as client:
        path = f"{PATH}/{client.resolve_name(PATH, schedule)}/backfill"
        if cancel:
            result = client.delete(path, reason)
            text = f"Skipped {result['skipped']} waiting times."
        else:
            result = client.post(path, {"start": start, "end": end or "9999-12-30", "reason": reason})
            queued, existing = (len(get_field(result, name, list[str])) for name in ("queued", "existing"))
            text = f"Queued {queued} runs. Times that already have one: {existing}."
    print_result(result, text, as_json=as_json)


@app.command("list")
@with_scope
def list_schedules(scope: Json, limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List schedules and their next run times."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json), scope_query(scope))


@app.command("pause")
def pause(schedule: ScheduleId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Pause a schedule. Existing runs continue."""
    _perform(schedule, "pause", reason, as_json=as_json)


@app.command("resume")
def resume(schedule: ScheduleId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Resume a paused schedule."""
    _perform(schedule, "resume", reason, as_json=as_json)


@app.command("delete")
def delete(schedule: ScheduleId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Delete a schedule. Existing runs continue."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve_name(PATH, schedule)}", reason)
    print_result(result, f"Deleted schedule {result['name']}.", as_json=as_json)


def _perform(schedule: str, action: str, reason: str | None, *, as_json: bool) -> None:
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve_name(PATH, schedule)}/{action}", {"reason": reason})
    text = f"{action.capitalize()}d schedule {result['name']}. {result.get('continues', '')}"
    print_result(result, text.rstrip(), as_json=as_json)


def _print(found: Json, as_json: bool) -> None:
    if as_json:
        print_json(found)
        return
    spec = found["spec"] if isinstance(found["spec"], dict) else {}
    shown = [("ID", found["id"]), ("NAME", found["name"])]
    scope = get_field(get_field(found, "run", Json), "scope", Json)
    shown.append(("SCOPE", _describe_scope(scope)))
    shown += [(key.upper(), value) for key, value in spec.items() if value is not None]
    print_fields(
        [
            *shown,
            ("PAUSED", found["paused_at"]),
            ("NEXT", ", ".join(get_field(found, "next_firings", list[str]))),
        ]
    )
