"""The `runlane workflow` commands."""

import json
import os
import shlex
import subprocess
from datetime import UTC, datetime, timedelta
from functools import partial
from graphlib import TopologicalSorter
from itertools import batched
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Annotated, Any, Final

import typer

from runlane.cli.client import Json, console_url, get_field, match_id, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import (
    AppDir,
    AppPython,
    Apps,
    EnvFile,
    JsonFlag,
    Reason,
    export_app_options,
    read_definition,
)
from runlane.cli.output import (
    Column,
    note,
    print_fields,
    print_items,
    print_json,
    print_result,
    print_rows,
)
from runlane.cli.plans import DryRun, confirm_plan
from runlane.cli.run_selection import Yes
from runlane.core.errors import RunlaneError

app = typer.Typer(no_args_is_help=True, help="List, inspect and save workflows, and roll back releases.")

PATH: Final = "/v1/definitions"
RECENT_ROWS: Final = 5
RECENT: Final = timedelta(days=7)
CHECK_TIMEOUT_S: Final = 600
"""For requests that judge every open run, which can take longer than the client's usual 30 s."""
COLUMNS: Final = (
    Column("NAME", "name"), Column("VERSION", "version"), Column("TRIGGERS", "triggers"),
    Column("WAITING EVENTS", "waiting_events"), Column("RUNS IN 7 DAYS", "runs"), Column("OPEN", "open"),
    Column("FAILURE RATE", "failure_rate"), Column("MEDIAN DURATION", "median"),
)  # fmt: skip
STEP_COLUMNS: Final = (
    Column("STEP", "step"),
    Column("RUNS", "run"),
    Column("AFTER", "needs"),
    Column("UNDOES", "undoes"),
)
VERSION_COLUMNS: Final = (
    Column("RECENT VERSION", "version"),
    Column("SAVED", "saved_at"),
    Column("BY", "saved_by"),
)
CAUSE_COLUMNS: Final = (
    Column("ERROR TYPE", "error_type"),
    Column("FAILED STEP", "failed_step"),
    Column("RUNS IN 7 DAYS", "runs"),
    Column("LATEST", "last_failed_at"),
)
RUN_COLUMNS: Final = (
    Column("RECENT RUN", "id"),
    Column("STATUS", "status"),
    Column("KEY", "key"),
    Column("CREATED", "created_at"),
)
RELEASE_COLUMNS: Final = (
    Column("RELEASE", "name"),
    Column("CURRENT", "is_current"),
    Column("WORKERS", "workers"),
    Column("OPEN RUNS", "open_runs"),
    Column("DEPLOYED", "created_at"),
)
RUNS_PER_REQUEST: Final = 50
STRANDED_COLUMNS: Final = (
    Column("RUN OR WORK ITEM", "id"),
    Column("NAME", "name"),
    Column("STEP", "step_id"),
    Column("RELEASE", "release"),
    Column("REASON", "reason"),
)

DefinitionName = Annotated[str, typer.Argument(help="Workflow name, ID or @last.")]


@app.command("save")
def save(
    file: Annotated[str, typer.Argument(help="A YAML or JSON file, or - for standard input.")],
    as_json: JsonFlag = False,
) -> None:
    """Save a new version of a workflow.

    If the definition lists events under its `on` key, those events start the run automatically.
    """
    with open_client() as client:
        saved = client.put(PATH, {"definition": read_definition(f"@{file.removeprefix('@')}")})
    print_result(saved, f"Saved workflow {saved['name']}, version {saved['version']}.", as_json=as_json)
    for warning in get_field(saved, "warnings", list[str]):
        note(f"warning: {warning}")


@app.command("edit")
def edit(definition: DefinitionName = "@last", as_json: JsonFlag = False) -> None:
    """Edit a workflow in $VISUAL or $EDITOR. To customize a built-in workflow, save it under a new name."""
    import yaml

    text = yaml.safe_dump(_find(definition)["body"], sort_keys=False)
    with NamedTemporaryFile("w", suffix=".yaml", delete=False) as file:
        file.write(text)
    path, editor = Path(file.name), os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi"
    hint = f"edit {path}, then runlane workflow save {path}"
    try:
        subprocess.run([*shlex.split(editor), path], check=True)  # The user's own editor.
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        raise CommandError(f"The editor {editor!r} failed: {error}", ExitCode.USAGE, hint=hint) from error
    try:
        if path.read_text() == text:
            note("Nothing was changed.")
        else:
            save(str(path), as_json)
    except CommandError, RunlaneError:
        note(f"Your changes are not saved. To keep them, {hint}")
        raise
    path.unlink()


@app.command("list")
def list_workflows(as_json: JsonFlag = False) -> None:
    """List the saved and built-in workflows, with their triggers, failure rates and durations."""
    workflows = _load_all()
    in_use = [each for each in workflows if each["id"] or each["schedules"] or _to_row(each)["runs"]]
    if not as_json and in_use and not _may_have_targets():
        workflows = in_use
    print_items([each if as_json else _to_row(each) for each in workflows], COLUMNS, as_json=as_json)


def _may_have_targets() -> bool:
    with open_client() as client:
        try:
            return any(client.items("/v1/targets", limit=1))
        except CommandError as error:
            if error.cause.code != "key.permission":
                raise
    return True


@app.command("show")
def show(
    definition: DefinitionName = "@last",
    as_yaml: Annotated[
        bool,
        typer.Option("--yaml", help="Print the definition as YAML that `runlane workflow save` accepts."),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Show a workflow's steps, triggers, failures by cause, versions and recent runs."""
    import yaml

    found = _find(definition)
    if as_json:
        print_json(found)
    elif as_yaml:
        print(f"# Version {found['version']} of {found['id']}" if found["id"] else "# Built in")
        print(yaml.safe_dump(found["body"], sort_keys=False), end="")
    else:
        _print_overview(found)


def _print_overview(workflow: dict[str, Any]) -> None:
    name = workflow["name"]
    with open_client() as client:
        runs = list(client.items("/v1/runs", {"workflow": name}, RECENT_ROWS))
        since = (datetime.now(UTC) - RECENT).isoformat()
        recent = {"workflow": name, "was_rerun": "false", "failed_since": since}
        causes = get_field(client.get("/v1/run-failures", recent), "items", list[Json])
        versions = (
            list(client.items(f"{PATH}/{workflow['id']}/versions", limit=RECENT_ROWS))
            if workflow["id"]
            else []
        )
    row = _to_row(workflow)
    url = console_url(f"/workflows/{workflow['id'] or f'builtin/{name}'}")
    print_fields([*((column.heading, row[column.key]) for column in COLUMNS), ("CONSOLE", url)])
    jobs = workflow["body"]["jobs"]
    order = TopologicalSorter({key: step.get("needs", ()) for key, step in jobs.items()}).static_order()
    steps = [{"step": key, **jobs[key]} for key in order]
    for rows, columns in (
        (steps, STEP_COLUMNS),
        (causes, CAUSE_COLUMNS),
        (versions, VERSION_COLUMNS),
        (runs, RUN_COLUMNS),
    ):
        if rows:
            print()
            print_rows(rows, columns)
    note(f"To start a run: runlane run start -d {shlex.quote(name)}")


def _to_row(workflow: dict[str, Any]) -> Json:
    numbers = workflow["statistics"]
    schedules = [
        f"schedule {each['name']}{' (paused)' if each['is_paused'] else ''}" for each in workflow["schedules"]
    ]
    return {
        **workflow,
        **numbers,
        "version": workflow["version"] or "built in",
        "triggers": ", ".join([*workflow["events"], *schedules]) or None,
        "failure_rate": None if numbers["failure_rate"] is None else f"{100 * numbers['failure_rate']:.3g}%",
        "median": None if numbers["median_s"] is None else f"{numbers['median_s']:.1f} s",
    }


@app.command("delete")
def delete(
    definition: DefinitionName,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a saved workflow. Existing runs continue."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve_name(PATH, definition)}", reason)
    print_result(result, f"Deleted workflow {result['name']}.", as_json=as_json)


@app.command("releases")
def list_releases(
    is_complete: Annotated[
        bool, typer.Option("--all", help="Include older releases that have no workers or unfinished runs.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """List the deployed versions (releases) of your code, with their workers and unfinished runs."""
    with open_client() as client:
        page = client.request("GET", "/v1/releases", params={"all": is_complete}, timeout=CHECK_TIMEOUT_S)
        releases = get_field(page, "items", list[Json])
        held = get_field(client.get("/v1/held-events"), "items", list[Json])
    print_items(releases, RELEASE_COLUMNS, as_json=as_json)
    for each in releases:
        if each["is_needed"]:
            note(f"Keep the workers of {each['name']}. {each['needed_for']}")
        elif each["is_needed"] is False:
            note(f"The workers of {each['name']} are no longer needed. You can stop them.")
    for each in held:
        note(
            f"warning: A release has removed {each['name']} or its trigger. Held events: {each['events']}. "
            f"To discard them: runlane api DELETE held-events/{each['definition_id']}"
        )


@app.command("check")
def check(
    apps: Apps = None,
    app_dir: AppDir = None,
    python: AppPython = None,
    env_file: EnvFile = None,
    as_json: JsonFlag = False,
) -> None:
    """Check whether your code can continue the open runs and waiting tasks, without deploying it.

    Exits with code 10 if it cannot. It checks the workspace of your API key, which only needs to read.
    """
    import asyncio
    from tempfile import NamedTemporaryFile

    from runlane.settings import Settings
    from runlane.work.kinds import ProcessLimits
    from runlane.work.runner.programs import check_values, load_application

    export_app_options(apps, app_dir, env_file)
    settings = Settings.load()
    if not (modules := settings.work_apps.replace(",", " ").split()):
        raise CommandError(
            "There is no code to check.", ExitCode.USAGE, hint="runlane workflow check --app shop"
        )
    limits = ProcessLimits(settings.work_memory_limit_mb)
    program = asyncio.run(
        load_application(modules, settings.work_app_dir, python or "", limits, settings.work_app_name)
    )
    code: Json = {
        "application": program.application,
        "modules": program.modules,
        "workflows": [each.model_dump(mode="json") for each in program.workflows],
        "tasks": {name: each.model_dump(mode="json") for name, each in program.types.items()},
    }
    with open_client() as client, NamedTemporaryFile("w", encoding="utf-8") as file:
        post = partial(client.request, "POST", timeout=CHECK_TIMEOUT_S)
        found: dict[str, Any] = post("/v1/releases/check", json=code)
        for run_ids in batched(found.pop("to_read"), RUNS_PER_REQUEST, strict=False):
            values: Any = post("/v1/releases/check/values", json=code | {"run_ids": run_ids})
            file.writelines(f"{json.dumps(run)}\n" for run in values["runs"])
        file.flush()
        if file.tell():
            limits = ProcessLimits(settings.work_memory_limit_mb, import_timeout_s=CHECK_TIMEOUT_S)
            unreadable = asyncio.run(check_values(program, limits, Path(file.name)))
            named = {(each["run_id"], each["step_id"]) for each in found["stranded"]}
            new = [each for each in unreadable if (each["run_id"], each["step_id"]) not in named]
            found["stranded"] += [each | {"work_item_id": None, "field": None} for each in new]
            found["total"] += len(new)
    if as_json:
        print_json(found)
    else:
        _print_check(found, "This code")
    if found["total"]:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _print_check(found: dict[str, Any], subject: str) -> None:
    checked = f"{found['runs']:,} open runs and {found['tasks']:,} waiting tasks"
    if not found["total"]:
        print(f"{subject} can continue all {checked}.")
    else:
        print(f"{subject} cannot execute {found['total']:,} of the steps and calls in {checked}:\n")
        print_rows(
            [{**each, "id": each["run_id"] or each["work_item_id"]} for each in found["stranded"]],
            STRANDED_COLUMNS,
        )
        if unlisted := found["total"] - len(found["stranded"]):
            print(f"… and {unlisted:,} more.")
        note(
            "Change the code, add a conversion, keep the workers of those releases, or see whether a run can "
            "move with `runlane run rerun RUN --current-release --dry-run`."
        )
    if found["unchecked"]:
        note(f"warning: Not checked, because other modules declare them: {', '.join(found['unchecked'])}.")


@app.command("rollback")
def roll_back(
    application: Annotated[
        str, typer.Argument(help="The application's name, which comes before the @ in a release's name.")
    ],
    to: Annotated[
        str | None,
        typer.Option(
            "--to", metavar="RELEASE", help="The release to switch to. Defaults to the previous release."
        ),
    ] = None,
    is_platform: Annotated[
        bool,
        typer.Option(
            "--platform",
            help="Roll back in every workspace that has the release. Requires a platform key.",
        ),
    ] = False,
    reason: Reason = None,
    yes: Yes = False,
    dry_run: DryRun = False,
    as_json: JsonFlag = False,
) -> None:
    """Roll back an application, so that new runs, triggers and schedules use another release."""
    path = "/v1/platform/releases/rollback" if is_platform else "/v1/releases/rollback"
    body = {"application": application, "reason": reason}
    with open_client() as client:

        def post(url: str, release: object) -> Json:
            return client.request("POST", url, json=body | {"to": release}, timeout=CHECK_TIMEOUT_S)

        result = confirm_plan(
            lambda: post(f"{path}/preview", to),
            lambda plan: post(path, plan["release"] if plan else to),
            "Roll back?",
            yes=yes,
            dry_run=dry_run,
            as_json=as_json,
        )
    message = f"New runs use {result['release']}. Make sure that it has workers, because work waits for them."
    print_result(result, message, as_json=as_json)
    if not as_json:
        _print_check(get_field(result, "check", dict[str, Any]), "It")


def _load_all() -> list[Json]:
    with open_client() as client:
        return get_field(client.get("/v1/workflows"), "items", list[Json])


def _find(reference: str) -> Json:
    workflows = _load_all()
    if named := [each for each in workflows if each["name"] == reference]:
        return named[0]
    saved = {each["id"]: each for each in workflows}
    if found := saved.get(match_id(PATH, reference, saved)):
        return found
    raise CommandError(f"Workflow {reference!r} not found.", ExitCode.NOT_FOUND, hint="runlane workflow list")
