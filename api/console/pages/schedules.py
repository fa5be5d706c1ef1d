"""Console pages for schedules and the history of the runs that they started or skipped."""

from functools import partial
from typing import Final
from uuid import UUID

from fastapi import Response

from api.console.components import Column, Facts, Link, Mono, Pager, Status, Table, View, id_link
from api.console.formatting import duration, humanize
from api.console.forms import Done, Field, Form, validate
from api.console.pages.scan_form import ScanForm, load_scan_fields, resolve_scan
from api.console.pages.targets import link_targets
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.etags import etag
from api.schedules import routes as rest
from api.schedules.schemas import Cron, NewSchedule, Schedule, ScheduleName, ScheduleUpdate, ZoneName
from api.schemas import ReasonRequest
from runlane.workspaces.api_keys import Scope

_CRON_HELP: Final = "Minute, hour, day, month and weekday: “0 2 * * *” is every night at 02:00."


class ScheduleForm(ScanForm):
    name: ScheduleName
    cron: Cron
    time_zone: ZoneName = "UTC"


class EditForm(ScheduleUpdate):
    version: int


def _status(schedule: Schedule) -> Status:
    return Status("deleted" if schedule.deleted_at else "paused" if schedule.paused_at else "active")


def _timing(schedule: Schedule) -> object:
    spec = schedule.spec
    return f"Every {duration(spec.every_s)}" if spec.every_s else Mono(f"{spec.cron} ({spec.time_zone})")


@page("/schedules", Scope.RUNS_READ, "Schedules")
async def list_schedules(context: Context) -> View:
    found = await rest.list_schedules(context.access, context.query(PageQuery))
    columns = [
        Column("Status", _status, "s"),
        Column("Schedule", lambda schedule: Link(schedule.name, f"/schedules/{schedule.id}"), sort="name"),
        Column("Timing", _timing),
        Column("Next run", lambda schedule: schedule.next_firings[:1], "s"),
    ]
    table = Table(found.items, columns, empty="No schedules yet. Create one to scan regularly.")
    return View("Schedules", [table, Pager(found.next)], actions=["/schedules/new"])


@page("/schedules/{schedule_id:uuid}", Scope.RUNS_READ)
async def show_schedule(context: Context, schedule_id: UUID) -> View:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    firings = await rest.list_schedule_firings(context.access, schedule_id, context.query(PageQuery))
    run = schedule.run
    facts = {
        "Timing": _timing(schedule),
        "Next run": schedule.next_firings[:1],
        "Scan type": run.definition if isinstance(run.definition, str) else run.definition.get("name"),
        "Targets": await link_targets(context, run.targets),
        "Tags": run.tags,
        "Groups": run.groups,
        "If the last run is unfinished": humanize(schedule.spec.overlap),
        "Ends": schedule.spec.ends_at,
        "Created by": schedule.created_by,
    }
    columns = [
        Column("Outcome", lambda firing: Status(firing.outcome), "s"),
        Column("Due", "due_at", "m"),
        Column("Run", lambda firing: id_link("/runs", firing.run_id), "s"),
        Column("Requested by", "requested_by"),
        Column("Reason", "reason"),
    ]
    history = Table(firings.items, columns, title="History", empty="No runs yet.", key="due_at", wrap=True)
    verbs = ("run", "edit", "resume" if schedule.paused_at else "pause", "delete")
    actions = [f"/schedules/{schedule_id}/{verb}" for verb in verbs if not schedule.deleted_at]
    return View(
        schedule.name,
        [Facts(facts), history, Pager(firings.next)],
        badges=[_status(schedule)],
        actions=actions,
    )


@action("/schedules/new", Scope.RUNS_WRITE, "Create schedule", "primary")
async def create_schedule(context: Context) -> Form:
    async def submit(body: ScheduleForm) -> Done:
        request = validate(NewSchedule, await resolve_scan(context, body))
        schedule = await rest.create_schedule(context.access, request, Response())
        return Done("Schedule created.", f"/schedules/{schedule.id}")

    fields = [
        Field("name"),
        Field("cron", "Cron expression", _CRON_HELP, default="0 2 * * *"),
        Field("time_zone", help="Such as Europe/Berlin."),
        *await load_scan_fields(context),
    ]
    return Form(
        "Tags and groups are resolved each time the scan starts.", submit, model=ScheduleForm, fields=fields
    )


@action("/schedules/{schedule_id:uuid}/edit", Scope.RUNS_WRITE, "Edit schedule")
async def edit_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())

    async def submit(body: EditForm) -> None:
        changes = validate(ScheduleUpdate, body.model_dump(exclude={"version"}, exclude_unset=True))
        await rest.update_schedule(context.access, schedule_id, changes, Response(), etag(body.version))

    fields = [
        Field("version", kind="hidden", default=schedule.version),
        Field("name", default=schedule.name),
        Field("cron", "Cron expression", _CRON_HELP, default=schedule.spec.cron),
        Field("time_zone", default=schedule.spec.time_zone),
        Field("overlap", "If the last run is unfinished", default=schedule.spec.overlap),
    ]
    return Form("Open runs are not affected.", submit, "Schedule saved.", model=EditForm, fields=fields)


@action("/schedules/{schedule_id:uuid}/run", Scope.RUNS_WRITE, "Run now")
async def trigger_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        firing = await rest.trigger_schedule(context.access, schedule_id, body)
        if firing.run_id:
            return Done("Scan started.", f"/runs/{firing.run_id}")
        return Done(f"The run was {firing.outcome}. See the history for the reason.")

    return Form(f"Start “{schedule.name}” now?", submit)


@action("/schedules/{schedule_id:uuid}/pause", Scope.RUNS_WRITE, "Pause")
async def pause_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    text = f"Pause “{schedule.name}”? Its open runs continue."
    return Form(text, partial(rest.pause_schedule, context.access, schedule_id), "Schedule paused.")


@action("/schedules/{schedule_id:uuid}/resume", Scope.RUNS_WRITE, "Resume")
async def resume_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())
    text = f"Resume “{schedule.name}”? Runs that were due during the pause are not started."
    return Form(text, partial(rest.resume_schedule, context.access, schedule_id), "Schedule resumed.")


@action("/schedules/{schedule_id:uuid}/delete", Scope.RUNS_WRITE, "Delete", "danger")
async def delete_schedule(context: Context, schedule_id: UUID) -> Form:
    schedule = await rest.get_schedule(context.access, schedule_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_schedule(context.access, schedule_id, body.reason)
        return Done("Schedule deleted.", "/schedules")

    return Form(f"Delete “{schedule.name}”? Its open runs continue.", submit)
