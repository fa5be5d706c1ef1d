"""The `runlane run` commands."""

import json
import re
import sys
from collections.abc import Iterator
from difflib import get_close_matches
from typing import Annotated
from urllib.parse import urlencode
from uuid import UUID

import typer

from runlane.cli.client import ApiClient, Json, console_url, get_field, load_profile, open_client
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
    RunId,
    RunKey,
    RunTimeout,
    Sort,
    Timeout,
    by_change,
    expand_target,
    is_file_argument,
    new_run,
    read_inputs,
    scope_query,
    select_run_scope,
    with_scope,
    without_none,
)
from runlane.cli.output import (
    Column,
    Listing,
    escape_controls,
    note,
    print_created,
    print_fields,
    print_json,
    print_list,
    print_result,
    print_rows,
)
from runlane.cli.plans import DryRun, add_shown, confirm_plan
from runlane.cli.reports import CHANGE_COLUMNS, describe_results, describe_summary, list_causes
from runlane.cli.run_selection import (
    OneRun,
    RunFilters,
    Yes,
    apply_to_matches,
    count_children,
    require_run_or_filters,
    with_run_filters,
)
from runlane.cli.step_output import format_value, print_logs, print_step
from runlane.core import names
from runlane.core.parsed_text import parse_json

app = typer.Typer(no_args_is_help=True, help="Start, watch and control runs of workflows and scans.")

PATH = "/v1/runs"
LIST_COLUMNS = (
    Column("ID", "id"), Column("RUN", "name"), Column("STATUS", "status"), Column("KEY OR INPUT", "label"),
    Column("CREATED", "created_at"), Column("PROGRESS", "status_text"),
    Column("CHILDREN", "children", describe=count_children),
)  # fmt: skip
COLUMNS = (
    Column("ID", "id"), Column("RUN", "name"), Column("STATUS", "status"), Column("CREATED", "created_at"),
    Column("CLOSED", "closed_at"), Column("BLOCKED BY", "blocked_reason"),
)  # fmt: skip
STEP_COLUMNS = (
    Column("STEP", "step_id"),
    Column("STATUS", "display_status"),
    Column("PROGRESS", "status_text"),
)
SCAN_STEP_COLUMNS = (
    Column("STEP", "step_id"), Column("TOOL", "tool_id"), Column("STATUS", "status"),
    Column("PENDING", "jobs.pending"), Column("RUNNING", "jobs.in_progress"),
    Column("DONE", "jobs.completed"), Column("FAILED", "jobs.failed"), Column("SKIPPED", "jobs.skipped"),
    Column("CANCELLED", "jobs.cancelled"), Column("NEEDS", "needs"),
)  # fmt: skip

REASON_COLUMNS = (
    Column("STEP", "step_id"), Column("STATUS", "status"), Column("JOBS", "jobs"),
    Column("REASON", "reason"), Column("DETAIL", "text"),
)  # fmt: skip
step_app = typer.Typer(
    no_args_is_help=True, help="Inspect, retry, approve, signal or cancel one step of a run."
)

StepId = Annotated[str, typer.Argument(help="Step ID, as shown by `runlane run show`.")]
Element = Annotated[
    str | None,
    typer.Option("--element", help="In a fan-out step, select the list elements that contain this text."),
]


@app.command("start")
@with_scope
def start(
    scope: Json,
    values: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[WORKFLOW] [TARGET]...",
            help="A workflow name, targets to scan, or both. Short for --definition and --target.",
        ),
    ] = None,
    definition: Definition = DEFAULT_DEFINITION,
    name: Annotated[str | None, typer.Option("--name", help="Display name of the run.")] = None,
    priority: Annotated[
        str, typer.Option("--priority", help=f"The run's priority: {PRIORITIES}.")
    ] = "normal",
    options: Options = None,
    inputs: Inputs = None,
    key: RunKey = None,
    reuse: Annotated[
        bool | None,
        typer.Option(
            "--reuse/--no-reuse",
            help="If a run already has this key, return that run instead of starting another. Defaults to "
            "the workflow's `reuse` option.",
        ),
    ] = None,
    if_running: Annotated[
        str | None,
        typer.Option(
            "--if-running",
            metavar="wait|replace",
            help="If an unfinished run has this key, begin after it, or cancel it and begin in its place.",
        ),
    ] = None,
    corrects: Annotated[
        str | None,
        typer.Option("--corrects", metavar="RUN", help="An ended run whose place the new one takes."),
    ] = None,
    timeout: RunTimeout = None,
    scheduled_at: Annotated[
        str | None,
        typer.Option(
            "--scheduled-at", help="The scheduled time that the steps see, such as 2027-01-31T02:00Z."
        ),
    ] = None,
    changed: Changed = None,
    max_age: MaxAge = None,
    follow: Annotated[bool, typer.Option("--watch", help="Watch the run until it finishes.")] = False,
    yes: Yes = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="With --if-running replace, only show what would happen.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Start a workflow or a scan.

    For a workflow, pass its name and any --input values. For a scan, select the hosts with --target, --host,
    --tag or --project.
    """
    if dry_run and if_running != "replace":
        raise CommandError("--dry-run needs --if-running replace.", ExitCode.USAGE)
    with open_client() as client:
        if values and definition == DEFAULT_DEFINITION and _is_definition(client, values[0]):
            definition, *values = values
        if values:
            scope["targets"] = [*map(expand_target, values), *scope_query(scope).get("target", ())]
        body = new_run(definition, options) | select_run_scope(definition, scope)
        body |= {"input": read_inputs(client, body["definition"], inputs), "priority": priority}
        body |= by_change(changed, max_age) | {"key": key, "timeout_s": timeout}
        if name:
            body["name"] = name
        if scheduled_at:
            body["scheduled_at"] = scheduled_at
        if corrects:
            body["corrects"] = client.resolve(PATH, corrects)
        choices = {"reuse": None if reuse is None else str(reuse).lower(), "if_running": if_running}
        path = f"{PATH}?{urlencode({name: each for name, each in choices.items() if each})}".rstrip("?")
        started = confirm_plan(
            lambda: client.post(f"{PATH}/replace/preview", body),
            lambda plan: client.post(path, add_shown(body, plan), idempotent=True),
            "Start the run?",
            yes=yes or if_running != "replace",
            dry_run=dry_run,
            as_json=as_json,
        )
    run_id = str(started["run_id"])
    is_reused = started.get("is_reused")
    if warning := started.get("warning"):
        note(f"warning: {warning}")
    if not as_json:
        if is_reused:
            note("This run already has the key, so none was started. To run again, pass --no-reuse.")
        note(f"Console: {console_url(f'/runs/{run_id}')}")
        if url := _temporal_url(run_id):
            note(f"Temporal UI: {url}")
    if follow:
        watch(run_id, as_json=as_json)
    elif as_json:
        print_json(started)
    else:
        print(run_id)
        note(f"Next: runlane run watch {run_id if is_reused else '@last'}")


def _is_definition(client: ApiClient, argument: str) -> bool:
    """Tell a workflow's file or name from a target.

    Raises:
        CommandError: The argument names both, or it names neither but resembles a workflow.
    """
    is_id = re.fullmatch(r"@last|…?[0-9a-f-]{6,36}", argument)
    if not is_id and (is_file_argument(argument) or not re.search("[.:]", argument)):
        return True  # No target looks like this. If no workflow does either, the API suggests one.
    names = _list_workflow_names(client)
    nearest = get_close_matches(argument, names, 1)
    if not nearest:
        return False
    is_target = _may_be_target(client, argument)
    if argument in names and is_target:
        message = f"{argument!r} is both a workflow and a target. Pass it as --definition or as --target."
        raise CommandError(message, ExitCode.USAGE)
    if argument not in names and is_target is False:
        message = f"There is no workflow or target {argument!r}. Did you mean the workflow {nearest[0]!r}?"
        raise CommandError(message, ExitCode.NOT_FOUND, hint="runlane workflow list")
    return argument in names


def _list_workflow_names(client: ApiClient) -> list[str]:
    """Return the names of the saved workflows, or none if the key may not read them."""
    try:
        return [str(row["name"]) for row in client.items("/v1/definitions")]
    except CommandError as error:
        if error.exit_code is not ExitCode.REFUSED:
            raise
        return []


def _may_be_target(client: ApiClient, argument: str) -> bool | None:
    """Return whether a target has this value or ID, or None if the API does not say."""
    try:
        client.resolve_target(argument)
    except CommandError as error:
        return {ExitCode.NOT_FOUND: False, ExitCode.USAGE: True}.get(error.exit_code)  # Or it has several.
    return True


@app.command("watch")
def watch(run: RunId = "@last", timeout: Timeout = None, as_json: JsonFlag = False) -> None:
    """Watch a run until it finishes. Exit codes: 0 completed, 7 failed, 9 cancelled, 124 timed out."""
    from runlane.cli.watch import watch_run

    with open_client() as client:
        raise typer.Exit(watch_run(client, client.resolve(PATH, run), timeout_s=timeout, is_json=as_json))


@app.command("show")
def show(run: RunId = "@last", as_json: JsonFlag = False) -> None:
    """Show a run and its steps, with the arguments and traceback of the step that needs attention."""
    with open_client() as client:
        found = client.get(f"{PATH}/{client.resolve(PATH, run)}")
        if found["closed_at"] is None:
            problem = client.get(f"{PATH}/{found['id']}/pending-reasons")["workflow_problem"]
            reasons = [str(reason) for reason in (found["blocked_reason"], problem) if reason]
            found["blocked_reason"] = ". ".join(reasons) or None
        results = [] if as_json else list(describe_results(client, found))
        approvals = {} if as_json else _load_approvals(client, found)
        current = None if as_json else _load_current_step(client, found)
    if as_json:
        print_json(found)
        return
    values = get_field(found, "target_values", list[str])
    hidden = get_field(found, "targets_total", int) - len(values)
    fields = [(column.heading, found[column.key]) for column in COLUMNS if found[column.key]]
    is_thin = found.get("thinned_at") and not found["steps"]
    causes = [] if is_thin else [("CAUSE", cause) for cause in list_causes(found)]
    fields[3:3] = causes or [("PROGRESS", str(found["status_text"]))]  # After the status.
    if values or found["kind"] != "workflow":
        fields.append(("TARGETS", ", ".join(values) + (f" and {hidden} more" if hidden else "")))
    fields.append(("STARTED BY", found["started_by"]))
    if is_thin:
        print_fields([*fields, ("KEY", found["key"])])
        return
    if found["definition_id"]:
        fields.append(("WORKFLOW", f"runlane workflow show {found['definition_id']}"))
    if found.get("release"):
        fields.append(("RELEASE", found["release"]))
    if found["event_id"]:
        fields.append(("EVENT", f"runlane event show {found['event_id']}"))
    fields.append(("DELIVERIES", f"runlane event list --run {found['id']}"))
    fields.append(("WORKERS", f"runlane worker list --run {found['id']}"))
    if found.get("parent_id"):
        fields.append(("PARENT", found["parent_id"]))
    if any(step["tool_id"] == "child" for step in get_field(found, "steps", list[Json])):
        fields.append(("CHILDREN", f"runlane run list --parent {found['id']}"))
    if found.get("chain_id"):
        fields.append(("CHAIN", f"run {found['iteration']} of: runlane run list --chain {found['chain_id']}"))
    if found.get("next_id"):
        fields.append(("NEXT RUN", found["next_id"]))
    if found.get("unread_values"):
        fields.append(("UNREAD SIGNALS", f"runlane api GET runs/{found['id']}/unread-values"))
    if found.get("holds_key"):
        fields.append(
            ("SIGNALS WAIT", f"Rerun it with --failed, or: runlane run cancel {found['id']} --give-up")
        )
    if found["successor_id"]:
        fields.append(("RERUN AS", found["successor_id"]))
    if found.get("redone_by"):
        fields.append(("REPLACED BY", found["redone_by"]))
    fields += [(name.upper(), found[name]) for name in ("key", "timeout_s", "scheduled_at") if found[name]]
    fields += [
        (name.upper(), format_value(found["id"], found[name]))
        for name in ("input", "overrides")
        if found[name]
    ]
    if found["supplied_by"] not in ([], [found["created_by"]]):
        fields.append(("SUPPLIED BY", ", ".join(get_field(found, "supplied_by", list[str]))))
    if compacted := found.get("compacted_jobs"):
        fields.append(("COMPACTED JOBS", f"{compacted} found nothing new and are no longer listed"))
    fields.append(("CONSOLE", console_url(f"/runs/{found['id']}")))
    if url := _temporal_url(str(found["id"])):
        fields.append(("TEMPORAL UI", url))
    print_fields(fields)
    print()
    steps = get_field(found, "steps", list[Json])
    _print_steps(steps)
    if copied := [str(step["step_id"]) for step in steps if step["copied_from"]]:
        print(f"\nNot repeated in this run: {', '.join(copied)}")
    if results:
        print("", *results, sep="\n")
    if current:
        print()
        print_step(found["id"], *current)
        _suggest_for_step(found["id"], current[0])
    for name, approval in approvals.items():
        print("", *map(escape_controls, _describe_approval(found["id"], name, approval)), sep="\n")
        note(f"Next: runlane run step approve {found['id']} {name}")
    if lines := list(describe_summary(found, is_detailed=True)):
        print("", *lines, sep="\n")


def _print_steps(steps: list[Json]) -> None:
    from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS

    scans = [step for step in steps if step["tool_id"] not in WORKFLOW_TOOLS]
    others = [step for step in steps if step["tool_id"] in WORKFLOW_TOOLS]
    if scans:
        print_rows(scans, SCAN_STEP_COLUMNS)
    if scans and others:
        print()
    if others:
        print_rows(others, STEP_COLUMNS)


def _find_step(run: Json, step_id: object) -> Json:
    return next(step for step in get_field(run, "steps", list[Json]) if step["step_id"] == step_id)


def _load_current_step(client: ApiClient, run: Json) -> tuple[Json, Json] | None:
    """Return the step that needs attention and its details, if it is a task's."""
    if not (run["current_step"] and (step := _find_step(run, run["current_step"]))["task"]):
        return None
    try:
        return step, client.get(f"{PATH}/{run['id']}/steps/{step['step_id']}")
    except CommandError as error:  # The key may lack `jobs:read`.
        note(f"warning: The details of step {step['step_id']} are not shown. {error.message}")
        return None


def _suggest_for_step(run_id: object, step: Json) -> None:
    if step["display_status"] in ("retrying", "snoozed") and step["task"]:
        note(f"Retry now: runlane run step retry {run_id} {step['step_id']}")
    if step["task"] and step["opened_at"]:
        note(f"Its log: runlane run logs {run_id} --step {step['step_id']}")


@app.command("logs")
def logs(
    run: RunId = "@last",
    step: Annotated[str | None, typer.Option("--step", help="Filter by step.")] = None,
    element: Element = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new output until the run or step finishes.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Print the logs, output and exceptions of a run's tasks, by step and attempt."""
    with open_client() as client:
        query = without_none(step=step, element=element)
        print_logs(client, client.resolve(PATH, run), query, follow=follow, as_json=as_json)


def _load_approvals(client: ApiClient, run: Json) -> dict[str, Json]:
    """Return what each waiting approval of a run covers, by step."""
    return {
        str(step["step_id"]): client.get(f"{PATH}/{run['id']}/steps/{step['step_id']}/approval")
        for step in get_field(run, "steps", list[Json])
        if (step["tool_id"], step["status"]) == ("approval", "running")
    }


def _describe_approval(run_id: object, step_id: str, approval: Json) -> Iterator[str]:
    yield f"Step {step_id} awaits approval. {approval['question'] or ''}".rstrip()
    for finding in get_field(approval, "findings", list[Json]):
        yield f"  Finding: {finding['summary']}"
    for each in get_field(approval, "results", list[Json]):
        value = "not known yet" if each["is_pending"] else format_value(run_id, each["result"])
        yield f"  After {each['label']}: {value}"
    for step in get_field(approval, "next_steps", list[Json]):
        options = f" {_as_text(step['config'])}" if step["config"] else ""
        yield f"  Then {step['step_id']}: {step['run']}{options}"
    refusal = ", ".join(str(step["step_id"]) for step in get_field(approval, "refusal_steps", list[Json]))
    if refusal:
        yield f"  A refusal runs: {refusal}"


def _as_text(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


@app.command("diff")
def diff(
    run: RunId = "@last",
    other: Annotated[str | None, typer.Argument(help="A second run to compare it with.")] = None,
    as_json: JsonFlag = False,
) -> None:
    """Show the hosts, services and findings that a run found to be new, changed or gone.

    With one run, each result is compared with its state in the last run that covered it. With two runs, the
    newer run is compared with the older one.
    """
    with open_client() as client:
        query = {} if other is None else {"base": client.resolve(PATH, other)}
        path = f"{PATH}/{client.resolve(PATH, run)}/diff"
        found = client.get(path, query)
        while found["next"]:
            earlier = get_field(found, "changes", list[Json])
            found = client.get(path, {**query, "after": str(found["next"])})
            found["changes"] = earlier + get_field(found, "changes", list[Json])
        state = client.get(f"{PATH}/{found['run_id']}")
    if as_json:
        print_json(found)
    elif changes := get_field(found, "changes", list[Json]):
        print_rows(changes, CHANGE_COLUMNS)
    else:
        note("The run found no changes to hosts, services or findings.")
    if state["closed_at"] is None:
        note("warning: The run has not finished, so it may still find more changes.")
    for line in describe_summary(state):
        note(line)


@app.command("list")
@with_run_filters
def list_runs(
    filters: RunFilters,
    words: Annotated[list[str] | None, typer.Argument(metavar="[WORD]...", help="Same as --search.")] = None,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List runs and their status, newest first. Pass words to search by key, ID, name or input."""
    if words:
        filters["search"] = " ".join([*words, filters.get("search", "")])
    print_list(Listing(PATH, LIST_COLUMNS, limit, sort, as_json), filters)


@app.command("cancel")
@with_run_filters
def cancel(
    filters: RunFilters,
    run: OneRun = None,
    give_up: Annotated[
        bool,
        typer.Option("--give-up", help="Give up a failed loop, so that the next signal starts a new one."),
    ] = False,
    reason: Reason = None,
    yes: Yes = False,
    dry_run: DryRun = False,
    as_json: JsonFlag = False,
) -> None:
    """Cancel a run, or all unfinished runs that match the filters. This cannot be undone."""
    require_run_or_filters(run, filters)
    if dry_run and (give_up or run is None):
        raise CommandError("--dry-run needs a run ID, and does not go with --give-up.", ExitCode.USAGE)
    if give_up:
        _give_up(run, reason, as_json=as_json)
        return
    if run is None:
        apply_to_matches("cancel", filters, reason, yes=yes, as_json=as_json)
        return
    with open_client() as client:
        path = f"{PATH}/{client.resolve(PATH, run)}/cancel"
        result = confirm_plan(
            lambda: client.post(f"{path}/preview", {}),
            lambda plan: client.post(path, add_shown({"reason": reason}, plan)),
            "Cancel the run?",
            yes=yes,
            dry_run=dry_run,
            as_json=as_json,
        )
    text = f"Cancelled run {result['run_id']}."
    if result["outcome"] == "pending":
        text = (
            f"The cancellation of run {result['run_id']} is pending, because it may be too late. "
            "See the outcome with `runlane run watch`."
        )
    if steps := get_field(result, "finishing", list[str]):
        text += (
            f" The running attempts of {', '.join(steps)} finish first. Stop one with `runlane job cancel`."
        )
    if steps := get_field(result, "clean_up", list[str]):
        text += f" It ends after its clean-up: {', '.join(steps)}. Stop that with `runlane run step cancel`."
    if result["continues"]:
        text += f" {result['continues']}"
    print_result(result, text, as_json=as_json)


def _give_up(run: str | None, reason: str | None, *, as_json: bool) -> None:
    if run is None:
        raise CommandError("--give-up takes one run. Name it instead of using filters.", ExitCode.USAGE)
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve(PATH, run)}/give-up", {"reason": reason})
    print_result(result, f"Gave up the loop of run {result['run_id']}. Its key is free.", as_json=as_json)


@app.command("pause")
def pause(run: RunId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Pause a run. Running jobs finish, but no new jobs start."""
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve(PATH, run)}/pause", {"reason": reason})
    text = f"Paused run {result['run_id']}. {result['continues']} Resume it with `runlane run resume`."
    print_result(result, text, as_json=as_json)


@app.command("resume")
def resume(run: RunId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Resume a paused run. If the run's Temporal workflow is missing or stuck, start a replacement."""
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve(PATH, run)}/resume", {"reason": reason})
    print_result(result, f"Resumed run {result['run_id']} ({result['status']}).", as_json=as_json)


@app.command("rerun")
@with_run_filters
def rerun(
    filters: RunFilters,
    run: OneRun = None,
    from_step: Annotated[
        str | None, typer.Option("--from", help="Rerun this step and its dependents.")
    ] = None,
    failed: Annotated[
        bool,
        typer.Option(
            "--failed", help="Resume from the steps that failed, were cancelled or were compensated."
        ),
    ] = False,
    pivots: Annotated[
        list[str] | None,
        typer.Option(
            "--pivot",
            help="Allow this irreversible step (pivot) to run again although it has already taken effect.",
        ),
    ] = None,
    current_release: Annotated[
        bool,
        typer.Option(
            "--current-release",
            help="Continue an open or failed run with the steps of the current release. Completed steps are "
            "kept.",
        ),
    ] = False,
    reason: Reason = None,
    yes: Yes = False,
    dry_run: DryRun = False,
    as_json: JsonFlag = False,
) -> None:
    """Run a finished workflow or scan again, from the start or from a step.

    Each rerun is a new run. Pass filters instead of an ID to rerun in bulk. With --failed and no --status,
    the filters match only failed runs.

    A bulk rerun skips a run if a newer run has the same key. To rerun the older run anyway, pass its ID and
    confirm.
    """
    require_run_or_filters(run, filters)
    if run is None:
        if dry_run:
            raise CommandError("--dry-run needs a run ID.", ExitCode.USAGE)
        if current_release:
            raise CommandError(
                "--current-release needs a run ID.", ExitCode.USAGE, hint="runlane workflow check"
            )
        if from_step is not None or pivots:
            option = "--pivot" if pivots else "--from"
            raise CommandError(f"{option} needs a run ID. With filters, use --failed.", ExitCode.USAGE)
        apply_to_matches("rerun_failed" if failed else "rerun", filters, reason, yes=yes, as_json=as_json)
        return
    with open_client() as client:
        path = f"{PATH}/{client.resolve(PATH, run)}/rerun"
        body: Json = {"from_step": from_step, "failed": failed, "pivots": pivots or [], "reason": reason}
        body["current_release"] = current_release

        def submit(*, is_confirmed: bool) -> Json:
            request = body | {"confirmed": is_confirmed}
            return confirm_plan(
                lambda: client.post(f"{path}/preview", request),
                lambda plan: client.post(path, add_shown(request, plan), idempotent=True),
                "Rerun it?",
                yes=yes,
                dry_run=dry_run,
                as_json=as_json,
            )

        try:
            result = submit(is_confirmed=yes)
        except CommandError as error:
            if error.cause.code != "run.has_newer" or dry_run or not sys.stdin.isatty():
                raise
            note(error.message)
            typer.confirm("Rerun it anyway?", abort=True, err=True)
            result = submit(is_confirmed=True)
    print_created(result, result["run_id"], "Next: runlane run watch @last", as_json=as_json)


@app.command("explain")
def explain(
    run: RunId = "@last",
    step: Annotated[str | None, typer.Option("--step", help="Filter by step.")] = None,
    as_json: JsonFlag = False,
) -> None:
    """Explain what a run is waiting for, and until when."""
    from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS

    with open_client() as client:
        state = client.get(f"{PATH}/{client.resolve(PATH, run)}")
        found = client.get(f"{PATH}/{state['id']}/pending-reasons", without_none(step=step))
    if as_json:
        print_json(found | {"status_text": state["status_text"]})
        return
    if problem := found["workflow_problem"]:
        print(escape_controls(problem), end="\n\n")
    print(escape_controls(state["status_text"]))
    reasons = []
    steps = []
    for pending in get_field(found, "steps", list[Json]):
        if (each := _find_step(state, pending["step_id"]))["tool_id"] in WORKFLOW_TOOLS:
            steps.append(each)
        else:
            reasons += _reason_rows(pending)
    for rows, columns in ((steps, STEP_COLUMNS), (reasons, REASON_COLUMNS)):
        if rows:
            print()
            print_rows(rows, columns)
    if state["current_step"]:
        _suggest_for_step(state["id"], _find_step(state, state["current_step"]))


def _reason_rows(step: Json) -> list[Json]:
    return [
        {"step_id": step["step_id"], "status": step["status"], "jobs": group["jobs"]}
        | {key: get_field(group, "explanation", Json)[key] for key in ("reason", "text")}
        for group in get_field(step, "groups", list[Json])
    ]


@step_app.command("show")
def show_step(run: RunId, step: StepId, element: Element = None, as_json: JsonFlag = False) -> None:
    """Show a step's arguments, result, attempts and traceback."""
    with open_client() as client:
        found = client.get(f"{PATH}/{client.resolve(PATH, run)}")
        detail = client.get(f"{PATH}/{found['id']}/steps/{step}", without_none(element=element))
    if element and not detail["matched"]:
        message = f"No element of step {step} contains {element!r}. Leave out --element to see the first."
        raise CommandError(message, ExitCode.NOT_FOUND)
    summary = _find_step(found, step)
    if as_json:
        print_json({"step": summary, **detail})
    else:
        print_step(found["id"], summary, detail)
        _suggest_for_step(found["id"], summary)


@step_app.command("retry")
def retry_step(run: RunId, step: StepId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Retry a step now instead of waiting for its backoff delay.

    If the step has already failed, use `runlane run rerun`.
    """
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve(PATH, run)}/steps/{step}/retry", {"reason": reason})
    print_result(
        result, str(result["warning"] or f"The next attempt of step {step} is due now."), as_json=as_json
    )


@step_app.command("approve")
def approve_step(run: RunId, step: StepId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Approve a step so that the run continues. Use `runlane run show` to see what you are approving."""
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve(PATH, run)}/steps/{step}/approve", {"reason": reason})
    print_result(result, f"Approved step {step} of run {result['run_id']}.", as_json=as_json)


@step_app.command("refuse")
def refuse_step(run: RunId, step: StepId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Reject an approval request. The step fails, and later steps are skipped except for cleanup steps."""
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve(PATH, run)}/steps/{step}/refuse", {"reason": reason})
    print_result(result, f"Refused step {step} of run {result['run_id']}.", as_json=as_json)


@step_app.command("send")
def send_value(
    run: RunId,
    step: StepId,
    value: Annotated[str, typer.Argument(help="The value, as JSON.")],
    by_key: Annotated[
        bool, typer.Option("--by-key", help="Treat RUN as a run key, even if it looks like a UUID.")
    ] = False,
    message_key: Annotated[
        str | None,
        typer.Option(
            "--message-key", help="An idempotency key for this signal. Required if the workflow repeats."
        ),
    ] = None,
    child: Annotated[
        str | None,
        typer.Option(
            "--child", help="A child step of RUN. STEP is then a step of that child, which may start later."
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Send a signal (a JSON value) to a `receive` step.

    You can send the value before the step starts. Sending the same value again has no effect.
    """
    body = {"value": _parse_json(value)} | ({} if message_key is None else {"key": message_key})
    body |= {} if child is None else {"child": child}
    with open_client() as client:
        if by_key:
            if not (found := client.find_run_by_key(run)):
                raise CommandError(f"No run has the key {run!r}. See `runlane run show`.", ExitCode.USAGE)
            run = found
        result = client.post(f"{PATH}/{client.resolve(PATH, run)}/steps/{step}/send", body, idempotent=True)
    outcome = "has received the value" if result["changed"] else "already had this value"
    text = f"Step {step} of run {result['run_id']} {outcome}."
    if child:
        text = f"Run {result['run_id']} {outcome} for step {step} of its child {child}."
    print_result(result, text, as_json=as_json)


def _parse_json(text: str) -> object:
    try:
        return parse_json(text)
    except ValueError as error:
        detail = f"The value {text!r:.80} is not JSON: {error}. Put a text in double quotes."
        raise CommandError(detail, ExitCode.USAGE) from None


@step_app.command("settle")
def settle_step(
    run: RunId,
    step: StepId,
    reason: Annotated[
        str,
        typer.Option(
            "--reason", help="Why the compensation is no longer needed, or how you verified the outcome."
        ),
    ],
    took_effect: Annotated[
        bool | None,
        typer.Option("--took-effect/--no-effect", help="Whether the irreversible step (pivot) took effect."),
    ] = None,
    value: Annotated[
        str, typer.Option("--result", help="With --took-effect, the result to pass to later steps, as JSON.")
    ] = "null",
    job: Annotated[
        str | None, typer.Option("--job", help="In a fan-out step, the job whose outcome you are recording.")
    ] = None,
    yes: Yes = False,
    dry_run: DryRun = False,
    as_json: JsonFlag = False,
) -> None:
    """Resolve a pending compensation manually, or record whether an irreversible step took effect.

    This command runs no code. To run the compensation instead, use `runlane run rerun --from STEP`.
    To correct a recorded result before a rerun has used it, record it again. For a `receive` step of a
    loop that has ended, this discards the unread signals.
    """
    body = {"reason": reason, "took_effect": took_effect, "result": _parse_json(value)}
    with open_client() as client:
        body["job"] = job and client.resolve("/v1/jobs", job)
        path = f"{PATH}/{client.resolve(PATH, run)}/steps/{step}/settle"
        result = confirm_plan(
            lambda: client.post(f"{path}/preview", body),
            lambda _: client.post(path, body),
            "Settle the step?",
            yes=yes,
            dry_run=dry_run,
            as_json=as_json,
        )
    done = "Settled step" if took_effect is None else "Recorded the outcome of step"
    text = f"{done} {step} of run {result['run_id']}."
    if unknown := get_field(result, "unknown_pivots", list[str]):
        text += f" Still unknown: {', '.join(unknown)}."
    if owed := get_field(result, "owed_undos", list[str]):
        text += f" Compensations still pending: {', '.join(owed)}."
    if took_effect is not None:
        text += " Continue with `runlane run rerun --failed`"
        text += f", or compensate with `--from {owed[0]}`." if owed else "."
    print_result(result, text, as_json=as_json)


@step_app.command("cancel")
def cancel_step(
    run: RunId,
    step: StepId,
    reason: Reason = None,
    yes: Yes = False,
    dry_run: DryRun = False,
    as_json: JsonFlag = False,
) -> None:
    """Cancel one step of a run and its unfinished jobs. This cannot be undone.

    Steps that depend on the cancelled step are skipped.
    """
    with open_client() as client:
        path = f"/v1/runs/{client.resolve('/v1/runs', run)}/steps/{step}/cancel"
        result = confirm_plan(
            lambda: client.post(f"{path}/preview", {}),
            lambda plan: client.post(path, add_shown({"reason": reason}, plan)),
            "Cancel the step?",
            yes=yes,
            dry_run=dry_run,
            as_json=as_json,
        )
    text = f"Cancelled step {result['step_id']} of run {result['run_id']}."
    if result["status"] == "running":
        text += " Its running attempts finish first. Stop one with `runlane job cancel`."
    if result["continues"]:
        text += f" {result['continues']}"
    print_result(result, text, as_json=as_json)


def _temporal_url(run_id: str) -> str | None:
    """Return the URL of the run's page in the Temporal UI, or None if the UI's address is not configured."""
    profile = load_profile()
    if not profile.temporal_ui_url:
        return None
    return names.run_workflow_url(profile.temporal_ui_url, profile.temporal_namespace, UUID(run_id))
