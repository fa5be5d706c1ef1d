"""The releases on the console's Workflows page, and their actions."""

from uuid import UUID

from api.console.components import Block, Column, Lines, Link, Table, Toned, View
from api.console.formatting import plural, with_query
from api.console.forms import Done, Field, Form, parse
from api.console.routing import Context, action, page
from api.definitions import routes as rest
from api.definitions.schemas import ReleaseQuery, Rollback
from api.schemas import ReasonRequest
from runlane.registry.automation.held_events import get_workflow_name
from runlane.registry.releases.queries import ReleaseSummary
from runlane.registry.runs.action_plans import ActionPlan
from runlane.workspaces.api_keys import Permission


def _describe_status(release: ReleaseSummary) -> object:
    if release.is_current:
        return Toned("Current", "good") if release.workers else Toned("Current, without a worker", "warn")
    status = "Replaced, with open runs" if release.open_runs else "Replaced"
    if release.is_needed is None:
        return status
    return Lines(status, release.needed_for or "Its workers are no longer needed.")


def _list_actions(release: ReleaseSummary) -> list[str]:
    path = with_query("/workflows/rollback", application=release.application, to=release.name)
    return [] if release.is_current else [path]


async def _load_table(context: Context, *, is_complete: bool) -> Table:
    found = await rest.list_releases(context.access, context.resources, ReleaseQuery(all=is_complete))
    columns = [
        Column("Release", "name"),
        Column("Status", _describe_status),
        Column("Workers", lambda each: each.workers or "None"),
        Column("Open runs", "open_runs", "xs"),
        Column("Deployed", "created_at", "xs"),
    ]
    return Table(
        found.items,
        columns,
        title="" if is_complete else "Releases",
        empty="No application has deployed a workflow yet." if is_complete else "",
        note="The current release runs all that it can. The workers of a replaced one take only the rest.",
        more=None if is_complete else Link("All releases", "/workflows/releases"),
        key="name",
        actions=_list_actions,
        has_export=is_complete,
    )


async def load_release_blocks(context: Context) -> list[Block]:
    held = Table(
        (await rest.list_held_events(context.access)).items,
        [Column("Workflow", "name"), Column("Events", "events", "xxs"), Column("Oldest", "queued_at", "xs")],
        title="Held events",
        note="A release has removed their workflow or its trigger. They start their runs if it comes back.",
        key="definition_id",
        actions=lambda each: [f"/workflows/{each.definition_id}/discard-events"],
        has_export=False,
    )
    return [held, await _load_table(context, is_complete=False)]


@page("/workflows/releases", Permission.RUNS_READ)
async def list_releases(context: Context) -> View:
    return View("Releases", [await _load_table(context, is_complete=True)])


@action("/workflows/rollback", Permission.WORKSPACE_ADMIN, "Roll back to this")
async def roll_back(context: Context) -> Form:
    async def submit(body: Rollback) -> Done:
        done = await rest.roll_back(context.access, context.resources, body)
        text = f"New runs use {done.release}."
        if done.check.total:
            first = done.check.stranded[0]
            text += (
                f" It cannot continue all open runs and waiting tasks, for example in {first.name}: "
                f"{first.reason} `runlane workflow check` lists them."
            )
        return Done(text, "/workflows")

    is_chosen = bool(context.value("application") and context.value("to"))
    kind = "hidden" if is_chosen else ""
    fields = [
        Field("application", kind=kind, default=context.value("application")),
        Field("to", "Release", kind=kind, default=context.value("to")),
        Field("reason"),
    ]

    async def plan() -> ActionPlan | None:
        if not context.value("application"):
            return None
        body = parse(Rollback, {name: context.values.get(name, ()) for name in ("application", "to")})
        return await rest.preview_rollback(context.access, context.resources, body)

    text = f"Make {context.value('to') if is_chosen else 'another release of an application'} current."
    return Form(
        text, submit, model=Rollback, fields=fields, button="Roll back", plan=plan, can_replan=not is_chosen
    )


@action("/workflows/{definition_id:uuid}/discard-events", Permission.RUNS_WRITE, "Discard", "danger")
async def discard_events(context: Context, definition_id: UUID) -> Form:
    name = await get_workflow_name(context.access.conn, context.access.workspace_id, definition_id)

    async def submit(body: ReasonRequest) -> Done:
        held = await rest.discard_held_events(context.access, definition_id, body.reason)
        return Done(f"Discarded {plural(held.events, 'event')}.", "/workflows")

    return Form(f"Discard the held events of “{name}”? They will never start a run.", submit)
