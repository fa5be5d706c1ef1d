"""Console pages for schedules and the history of the runs that they started or skipped."""

import json
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import date, time
from functools import partial
from typing import Any, Final
from uuid import UUID

from fastapi import Response

from api.console.components import Column, Facts, Link, Mono, Notice, Pager, Status, Table, View, id_link
from api.console.formatting import duration, humanize, plural, sentence
from api.console.forms import REASON, Done, Field, Form, Versioned, blame, invalid_fields, validate
from api.console.pages.run_list import ask_for_workflow
from api.console.pages.scan_form import INPUT, SHARED_OPTIONS, ScanForm, load_scan_fields, resolve_scan
from api.console.routing import Context, action, page
from api.console.run_inputs import (
    RunInputField,
    build_input_model,
    fill_input_fields,
    list_input_fields,
    list_number_options,
)
from api.console.schedule_presets import PRESETS, from_cron, to_cron
from api.console.time_zones import format_scheduled
from api.definitions.routes import get_definition
from api.dependencies import PageQuery
from api.schedules import routes as rest
from api.schedules.schemas import (
    BackfillRange,
    Cron,
    NewSchedule,
    Schedule,
    ScheduledRun,
    ScheduleName,
    ScheduleQuery,
    ScheduleUpdate,
    ZoneName,
)
from api.schemas import ReasonRequest
from runlane.core.errors import Refused
from runlane.core.schedule_spec import Overlap
from runlane.registry.automation import backfills
from runlane.registry.definitions.model import Definition
from runlane.registry.definitions.service import find_definition, read_definition
from runlane.registry.scan_jobs.rotation import DEFAULT_MAX_AGE_DAYS
from runlane.workspaces.api_keys import Permission

_SCAN_TEXT: Final = "Tags and projects are evaluated each time the run starts."
_CUSTOM: Final = "custom"
_UNCHANGED: Final = "(unchanged)"
"""The choice that keeps an interval or an inline definition, which the form cannot express."""


class ScheduleForm(ScanForm, Versioned):
    version: int = 0
    name: ScheduleName
    repeat: Cron
    at: time = time(2)
    cron: Cron | None = None
    time_zone: ZoneName = "UTC"
    overlap: Overlap = Overlap.SKIP


class BackfillForm(ReasonRequest):
    start: date
    end: date


_TIMING: Final = (
    Field("name"),
    Field("repeat", help="", choices=PRESETS | {_CUSTOM: "By cron expression"}, default="* * *"),
    Field("at", "Time", default="02:00"),
    Field("cron", "Cron expression", "“0 */6 * * *” is every six hours.", default="0 */6 * * *"),
    Field("time_zone", help="Such as Europe/Berlin."),
)
_OVERLAP: Final = Field("overlap", "If the last run is unfinished")


async def _load_scan_fields(context: Context) -> list[Field]:
    return [
        *_TIMING,
        *await load_scan_fields(context),
        Field(
            "changed", "Scan by change", "Checks what is new or changed, and the rest in turn.", default=True
        ),
        Field(
            "max_age_days", "Check everything within (days)", is_advanced=True, default=DEFAULT_MAX_AGE_DAYS
        ),
        _OVERLAP,
    ]


def _list_workflow_fields(definition: Definition, inputs: Sequence[RunInputField] | None) -> list[Field]:
    """Return the fields for a workflow that does not scan. Without `inputs`, its input is entered as JSON."""
    return [
        *_TIMING,
        Field("definition", kind="hidden", default=definition.name),
        *([INPUT] if inputs is None else (each.describe() for each in inputs)),
        _OVERLAP,
        Field("priority", is_advanced=True),
        *list_number_options(definition),
    ]


async def _resolve(
    context: Context, body: ScheduleForm, shown: Collection[str], inputs: Sequence[RunInputField]
) -> dict[str, Any]:
    """Convert the form to the fields of a REST request."""
    if body.repeat == _CUSTOM and not body.cron:
        raise invalid_fields({"cron": "This is required."})
    cron = {_CUSTOM: body.cron, _UNCHANGED: None}.get(body.repeat, to_cron(body.repeat, body.at))
    values = await resolve_scan(context, body, shown, inputs) | {"cron": cron}
    not_in_form = {"exclude", "rate_per_s", "exact", "key", "timeout_s"}
    editable = ScheduleUpdate.model_fields.keys() - not_in_form
    return {name: value for name, value in values.items() if name in editable}


def _status(schedule: Schedule) -> Status:
    return Status("deleted" if schedule.deleted_at else "paused" if schedule.paused_at else "active")


def _timing(schedule: Schedule) -> object:
    spec = schedule.spec
    if preset := from_cron(spec.cron or ""):
        return f"{PRESETS[preset[0]]} at {preset[1]} ({spec.time_zone})"
    return f"Every {duration(spec.every_s)}" if spec.every_s else Mono(f"{spec.cron} ({spec.time_zone})")


SCHEDULE_COLUMNS: Final = (
    Column("Status", _status, "s"),
    Column("Schedule", lambda schedule: Link(schedule.name, f"/schedules/{schedule.id}"), sort="name"),
    Column("Timing", _timing),
    Column("Next run", lambda schedule: schedule.next_firings[:1], "s"),
)


@page("/schedules", Permission.RUNS_READ, "Schedules")
async def list_schedules(context: Context) -> View:
    found = await rest.list_schedules(context.access, context.query(ScheduleQuery))
    table = Table(
        found.items, SCHEDULE_COLUMNS, empty="No schedules yet. Create one to start a run at regular times."
    )
    has_both = (await context.load_use()).has_both
    actions = ["/schedules/workflow" if has_both else None, "/schedules/new"]
    return View("Schedules", [table, Pager(found.next)], actions=actions)


@page("/schedules/{schedule_id:uuid}", Permission.RUNS_READ)
async def show_schedule(context: Context, schedule_id: UUID) -> View:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    firings = await rest.list_schedule_firings(context.access, schedule_id, context.query(PageQuery))
    run, zone = schedule.run, schedule.spec.time_zone
    checks = f"On change, and every {run.max_age_days} days" if run.changed else "All, in every run"
    waiting = await backfills.count_waiting(context.access.conn, context.access.workspace_id, schedule_id)
    facts = {
        "Timing": _timing(schedule),
        "Next run": schedule.next_firings[:1],
        "Definition": run.definition if isinstance(run.definition, str) else run.definition.get("name"),
        "Scope": str(run.scope) if run.scope else None,
        "If the last run is unfinished": humanize(schedule.spec.overlap),
        "Input": Mono(json.dumps(run.input, ensure_ascii=False)) if run.input else None,
        "Key": run.key,
        "Excluded": run.exclude,
        "Checks": checks if run.scope else None,
        "Ends": schedule.spec.ends_at,
        "Created by": schedule.created_by,
    }
    columns = [
        Column("Outcome", lambda firing: Status(firing.outcome), "s"),
        Column(
            "Due",
            "due_at" if context.is_export else lambda firing: format_scheduled(firing.due_at, zone),
            "m",
        ),
        Column("Run", lambda firing: id_link("/runs", firing.run_id), "s"),
        Column("Requested by", "requested_by"),
        Column("Reason", lambda firing: sentence(firing.reason or "")),
    ]
    history = Table(firings.items, columns, title="History", key="due_at", wrap=True)
    verbs = ("delete", "edit", "run", "resume") if schedule.paused_at else ("delete", "pause", "edit", "run")
    backfill = ["stop-backfill", "backfill"] if waiting else ["backfill"]
    actions = [f"/schedules/{schedule_id}/{verb}" for verb in (*backfill, *verbs) if not schedule.deleted_at]
    progress = waiting and Notice(f"A backfill has {plural(waiting, 'run')} left to start.", "busy")
    return View(
        schedule.name,
        [progress or None, Facts(facts), history, Pager(firings.next)],
        badges=[_status(schedule)],
        actions=actions,
    )


def _build_creation(
    context: Context, text: str, fields: Sequence[Field], inputs: Sequence[RunInputField] = ()
) -> Form:
    async def submit(body: ScheduleForm) -> Done:
        request = validate(NewSchedule, await _resolve(context, body, (), inputs))
        schedule = await rest.create_schedule(context.access, request, Response())
        return Done("Schedule created.", f"/schedules/{schedule.id}")

    return Form(text, submit, model=build_input_model(ScheduleForm, inputs), fields=fields)


@action("/schedules/new", Permission.RUNS_WRITE, "Create schedule", "primary")
async def create_schedule(context: Context) -> Form:
    if not (await context.load_use()).has_scans:
        choice = await ask_for_workflow(context, "schedule")
        if choice.fields[0].choices:
            return choice
    return _build_creation(context, _SCAN_TEXT, await _load_scan_fields(context))


@action("/schedules/workflow", Permission.RUNS_WRITE, "Schedule a workflow", "secondary")
async def choose_workflow(context: Context) -> Form:
    return await ask_for_workflow(context, "schedule")


@action("/workflows/{definition_id:uuid}/schedule", Permission.RUNS_WRITE, "Create schedule", "minor")
async def schedule_workflow(context: Context, definition_id: UUID) -> Form:
    saved = await get_definition(context.access, definition_id)
    definition = await read_definition(context.access.conn, context.access.workspace_id, saved.body)
    if definition.needs_targets:
        fields = [
            replace(each, default=saved.name) if each.name == "definition" else each
            for each in await _load_scan_fields(context)
        ]
        return _build_creation(context, _SCAN_TEXT, fields)
    inputs = list_input_fields(definition)
    text = f"Each run of “{saved.name}” gets the same input."
    return _build_creation(context, text, _list_workflow_fields(definition, inputs), inputs or ())


async def _load_edited_fields(
    context: Context, run: ScheduledRun
) -> tuple[list[Field], Sequence[RunInputField]]:
    """Return the fields that edit a schedule, and those among them that are filled with its input."""
    if not run.scope:
        with suppress(Refused):  # If the workflow is gone, the other form can choose a new one.
            found = await find_definition(context.access.conn, context.access.workspace_id, run.definition)
            if not found.definition.needs_targets:
                inputs = fill_input_fields(list_input_fields(found.definition), run.input)
                return _list_workflow_fields(found.definition, inputs), inputs or ()
    return await _load_scan_fields(context), ()


@action("/schedules/{schedule_id:uuid}/edit", Permission.RUNS_WRITE, "Edit schedule")
async def edit_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    run, spec = schedule.run, schedule.spec
    shared = run.config.get("*", {})
    shown, inputs = await _load_edited_fields(context, run)

    async def submit(body: ScheduleForm) -> None:
        if body.definition == _UNCHANGED:
            body = body.model_copy(update={"definition": run.definition})
        changes = await _resolve(context, body, run.scope.targets, inputs)
        options = {name: value for name, value in shared.items() if name not in SHARED_OPTIONS}
        changes["config"] = run.config | {"*": options | changes["config"].get("*", {})}
        await rest.update_schedule(
            context.access, schedule_id, validate(ScheduleUpdate, changes), Response(), body.etag
        )

    repeat, at = from_cron(spec.cron or "") or (_CUSTOM if spec.cron else _UNCHANGED, "02:00")
    current = {
        **{name: shared.get(name) for name in SHARED_OPTIONS},
        **run.model_dump(),
        **spec.model_dump(),
        **run.scope.as_query(),
        "name": schedule.name,
        "repeat": repeat,
        "at": at,
        "input": json.dumps(run.input) if run.input else None,
        "definition": run.definition if isinstance(run.definition, str) else _UNCHANGED,
    }
    fields = [Field("version", kind="hidden", default=schedule.version)]
    current |= {each.field_name: each.describe().default for each in inputs}
    for field in shown:
        value, choices = current.get(field.name), field.choices
        if choices and value and value not in choices:
            choices = {str(value): str(value), **choices}
        fields.append(replace(field, default=value, choices=choices))
    return Form(
        "Open runs are not affected.",
        submit,
        "Schedule saved.",
        model=build_input_model(ScheduleForm, inputs),
        fields=fields,
        button="Save",
    )


@action("/schedules/{schedule_id:uuid}/run", Permission.RUNS_WRITE, "Run now")
async def trigger_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        firing = await rest.trigger_schedule(context.access, schedule_id, body)
        if firing.run_id:
            return Done("Run started.", f"/runs/{firing.run_id}")
        return Done(f"The run was {firing.outcome}. See the history for the reason.")

    return Form(f"Start “{schedule.name}” now?", submit)


@action("/schedules/{schedule_id:uuid}/backfill", Permission.RUNS_WRITE, "Backfill")
async def backfill_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())

    async def submit(body: BackfillForm) -> Done:
        days = validate(BackfillRange, body.model_dump(mode="json"))
        with blame("end"):
            done = await rest.backfill_schedule(context.access, schedule_id, days)
        skipped = f" Skipped {len(done.existing):,} (already run or queued)." if done.existing else ""
        return Done(f"Queued {plural(len(done.queued), 'run')}.{skipped}", f"/schedules/{schedule_id}")

    text = (
        f"Start a run of “{schedule.name}” for each past scheduled time on these days that has none, one "
        f"after the other. The days are in {schedule.spec.time_zone}."
    )
    fields = [Field("start", "First day", kind="date"), Field("end", "Last day", kind="date"), REASON]
    return Form(text, submit, model=BackfillForm, fields=fields)


@action("/schedules/{schedule_id:uuid}/stop-backfill", Permission.RUNS_WRITE, "Stop backfill", "secondary")
async def stop_backfill(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        done = await rest.cancel_backfill(context.access, schedule_id, body.reason)
        return Done(f"Skipped {plural(done.skipped, 'run')}.")

    return Form(
        f"Skip the runs of “{schedule.name}” that wait in a backfill? A started run continues.", submit
    )


@action("/schedules/{schedule_id:uuid}/pause", Permission.RUNS_WRITE, "Pause")
async def pause_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    text = f"Pause “{schedule.name}”? Its open runs continue."
    return Form(
        text,
        partial(rest.pause_schedule, context.access, schedule_id),
        "Schedule paused. Its open runs continue.",
    )


@action("/schedules/{schedule_id:uuid}/resume", Permission.RUNS_WRITE, "Resume")
async def resume_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    text = f"Resume “{schedule.name}”? Runs that were due during the pause are not started."
    return Form(text, partial(rest.resume_schedule, context.access, schedule_id), "Schedule resumed.")


@action("/schedules/{schedule_id:uuid}/delete", Permission.RUNS_WRITE, "Delete", "danger")
async def delete_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_schedule(context.access, schedule_id, body.reason)
        return Done("Schedule deleted.", "/schedules")

    return Form(f"Delete “{schedule.name}”? Its open runs continue.", submit)
