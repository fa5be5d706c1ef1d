"""Console pages for schedules and the history of the runs that they started or skipped."""

import json
from collections.abc import Collection
from dataclasses import replace
from datetime import time
from functools import partial
from typing import Any, Final
from uuid import UUID

from fastapi import Response

from api.console.components import Column, Facts, Link, Mono, Pager, Status, Table, View, id_link
from api.console.formatting import duration, humanize, sentence
from api.console.forms import Done, Field, Form, Versioned, invalid_fields, validate
from api.console.pages.scan_form import INPUT, SHARED_OPTIONS, ScanForm, load_scan_fields, resolve_scan
from api.console.routing import Context, action, page
from api.console.schedule_presets import PRESETS, from_cron, to_cron
from api.dependencies import PageQuery
from api.schedules import routes as rest
from api.schedules.schemas import (
    Cron,
    NewSchedule,
    Schedule,
    ScheduleName,
    ScheduleQuery,
    ScheduleUpdate,
    ZoneName,
)
from api.schemas import ReasonRequest
from runlane.core.schedule_spec import Overlap
from runlane.registry.definitions.service import list_definition_names
from runlane.registry.scan_jobs.rotation import DEFAULT_MAX_AGE_DAYS
from runlane.workspaces.api_keys import Permission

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


async def _load_fields(context: Context, *, has_scope: bool = False) -> list[Field]:
    """Return the form's fields. Those for scans are left out if the workspace only runs workflows."""
    timing = [
        Field("name"),
        Field("repeat", help="", choices=PRESETS | {_CUSTOM: "By cron expression"}, default="* * *"),
        Field("at", "Time", default="02:00"),
        Field("cron", "Cron expression", "“0 */6 * * *” is every six hours.", default="0 */6 * * *"),
        Field("time_zone", help="Such as Europe/Berlin."),
    ]
    overlap = Field("overlap", "If the last run is unfinished")
    if not (has_scope or (await context.load_use()).has_scans):
        names = await list_definition_names(context.access.conn, context.access.workspace_id)
        if choices := {name: name for name in names.values()}:
            workflow = Field("definition", "Workflow", "", choices=choices, default=next(iter(choices)))
            return [*timing, workflow, INPUT, overlap, Field("priority", is_advanced=True)]
    return [
        *timing,
        *await load_scan_fields(context),
        Field(
            "changed", "Scan by change", "Checks what is new or changed, and the rest in turn.", default=True
        ),
        Field(
            "max_age_days", "Check everything within (days)", is_advanced=True, default=DEFAULT_MAX_AGE_DAYS
        ),
        overlap,
    ]


async def _resolve(context: Context, body: ScheduleForm, shown: Collection[str]) -> dict[str, Any]:
    """Convert the form to the fields of a REST request."""
    if body.repeat == _CUSTOM and not body.cron:
        raise invalid_fields({"cron": "This is required."})
    cron = {_CUSTOM: body.cron, _UNCHANGED: None}.get(body.repeat, to_cron(body.repeat, body.at))
    values = await resolve_scan(context, body, shown) | {"cron": cron}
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
    return View("Schedules", [table, Pager(found.next)], actions=["/schedules/new"])


@page("/schedules/{schedule_id:uuid}", Permission.RUNS_READ)
async def show_schedule(context: Context, schedule_id: UUID) -> View:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    firings = await rest.list_schedule_firings(context.access, schedule_id, context.query(PageQuery))
    run = schedule.run
    facts = {
        "Timing": _timing(schedule),
        "Next run": schedule.next_firings[:1],
        "Definition": run.definition if isinstance(run.definition, str) else run.definition.get("name"),
        "Scope": str(run.scope) if run.scope else None,
        "If the last run is unfinished": humanize(schedule.spec.overlap),
        "Input": json.dumps(run.input) if run.input else None,
        "Key": run.key,
        "Excluded": run.exclude,
        "Checks": f"On change, and every {run.max_age_days} days" if run.changed else "All, in every run",
        "Ends": schedule.spec.ends_at,
        "Created by": schedule.created_by,
    }
    columns = [
        Column("Outcome", lambda firing: Status(firing.outcome), "s"),
        Column("Due", "due_at", "m"),
        Column("Run", lambda firing: id_link("/runs", firing.run_id), "s"),
        Column("Requested by", "requested_by"),
        Column("Reason", lambda firing: sentence(firing.reason or "")),
    ]
    history = Table(firings.items, columns, title="History", key="due_at", wrap=True)
    verbs = ("delete", "edit", "run", "resume") if schedule.paused_at else ("delete", "pause", "edit", "run")
    actions = [f"/schedules/{schedule_id}/{verb}" for verb in verbs if not schedule.deleted_at]
    return View(
        schedule.name,
        [Facts(facts), history, Pager(firings.next)],
        badges=[_status(schedule)],
        actions=actions,
    )


@action("/schedules/new", Permission.RUNS_WRITE, "Create schedule", "primary")
async def create_schedule(context: Context) -> Form:
    async def submit(body: ScheduleForm) -> Done:
        request = validate(NewSchedule, await _resolve(context, body, ()))
        schedule = await rest.create_schedule(context.access, request, Response())
        return Done("Schedule created.", f"/schedules/{schedule.id}")

    fields = await _load_fields(context)
    can_scan = any(each.name == "tag" for each in fields)
    text = (
        "Tags and projects are evaluated each time the run starts."
        if can_scan
        else "Each run gets the same input."
    )
    return Form(text, submit, model=ScheduleForm, fields=fields)


@action("/schedules/{schedule_id:uuid}/edit", Permission.RUNS_WRITE, "Edit schedule")
async def edit_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    run, spec = schedule.run, schedule.spec
    shared = run.config.get("*", {})

    async def submit(body: ScheduleForm) -> None:
        if body.definition == _UNCHANGED:
            body = body.model_copy(update={"definition": run.definition})
        changes = await _resolve(context, body, run.scope.targets)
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
    for field in await _load_fields(context, has_scope=bool(run.scope)):
        value, choices = current.get(field.name), field.choices
        if choices and value and value not in choices:
            choices = {str(value): str(value), **choices}
        fields.append(replace(field, default=value, choices=choices))
    return Form(
        "Open runs are not affected.",
        submit,
        "Schedule saved.",
        model=ScheduleForm,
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
