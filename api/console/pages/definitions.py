"""Console pages for viewing and editing scan definitions."""

from collections.abc import Mapping
from graphlib import TopologicalSorter
from typing import Annotated, Any, Final
from uuid import UUID

import pydantic
import yaml

from api.console.components import Chips, Column, Lines, Link, Notice, Pager, Table, Text, View
from api.console.formatting import with_query
from api.console.forms import Done, Field, Form, blame, invalid_fields, scope_fields
from api.console.pages.scan_form import INPUT, SCAN_TYPES, build_start_form, describe_missing_programs
from api.console.routing import Context, action, page
from api.definitions import routes as rest
from api.definitions.schemas import NewDefinition
from api.dependencies import PageQuery
from api.schemas import ReasonRequest, RequestModel
from runlane.core.errors import Invalid
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.model import MAX_SOURCE_BYTES
from runlane.registry.definitions.service import SavedDefinition, read_definition
from runlane.registry.definitions.warnings import list_warnings
from runlane.scanning.catalog import TOOLS
from runlane.workspaces.api_keys import Permission
from runlane_sdk.step_graph import INVENTORY_SUBJECTS, TASK_PREFIX, WORKFLOW_TOOLS

_HELP: Final = (
    "Each entry under “jobs” is a step: “run” names its tool, “needs” the steps before it and “config” its "
    f"options. Tools: {', '.join(sorted(name for name, tool in TOOLS.items() if tool.category != 'bench'))}. "
    "A step can also run task:NAME, wait or approval."
)


class DefinitionForm(RequestModel):
    definition: Annotated[str, pydantic.Field(max_length=MAX_SOURCE_BYTES)]
    version: int = 0
    """The version that the editor showed."""


def _as_yaml(body: Mapping[str, Any]) -> str:
    # PostgreSQL does not keep the order of keys, so show the steps in the order in which they run.
    needs = {name: step.get("needs", ()) for name, step in body["jobs"].items()}
    jobs = {name: body["jobs"][name] for name in TopologicalSorter(needs).static_order()}
    return yaml.safe_dump({"name": body["name"], **body, "jobs": jobs}, sort_keys=False, allow_unicode=True)


def _get_start_path(saved: SavedDefinition) -> str:
    body: Mapping[str, Any] = saved.body
    needs_targets = any(
        step.get("for_each") in INVENTORY_SUBJECTS
        or not (step["run"] in WORKFLOW_TOOLS or step["run"].startswith(TASK_PREFIX))
        for step in body["jobs"].values()
    )
    if needs_targets and "inputs" not in body:
        return with_query("/runs/new", definition=saved.name)
    return f"/definitions/{saved.id}/start"


@page("/definitions", Permission.RUNS_READ, "Definitions")
async def list_definitions(context: Context) -> View:
    found = await rest.list_definitions(context.access, context.query(PageQuery))
    saved = Table(
        found.items,
        [
            Column("Definition", lambda row: Link(row.name, f"/definitions/{row.id}"), "m", sort="name"),
            Column("Tools", lambda row: Chips([step["run"] for step in row.body["jobs"].values()])),
            Column("Waiting events", lambda row: row.waiting_events or None, "s"),
            Column("Version", "version", "xs"),
        ],
        title="Saved",
        empty="None yet. A definition says which tools a run uses, in which order and with which options.",
        actions=lambda row: [f"/definitions/{row.id}/edit", _get_start_path(row)],
        wrap=True,
    )
    builtin = Table(
        list(BUILTIN.values()),
        [
            Column("Definition", lambda row: Lines(row.name, SCAN_TYPES[row.name])),
            Column("Tools", lambda row: Chips([step.tool_id for step in row.steps])),
        ],
        title="Built in",
        note=await describe_missing_programs(context),
        actions=lambda row: [f"/definitions/copy?original={row.name}"],
        has_export=False,
        wrap=True,
    )
    return View("Definitions", [saved, Pager(found.next), builtin], actions=["/definitions/new"])


@page("/definitions/{definition_id:uuid}", Permission.RUNS_READ)
async def show_definition(context: Context, definition_id: UUID) -> View:
    saved = await rest.get_definition(context.access, definition_id)
    versions = await rest.list_definition_versions(context.access, definition_id, context.query(PageQuery))
    columns = [
        Column("Version", "version", "xs"),
        Column("Saved by", "saved_by"),
        Column("Saved", "saved_at"),
    ]
    path = f"/definitions/{definition_id}"
    return View(
        saved.name,
        [
            *await _load_warnings(context, saved),
            Text("Definition", _as_yaml(saved.body)),
            Table(versions.items, columns, title="History", key="version"),
            Pager(versions.next),
        ],
        actions=[f"{path}/delete", f"{path}/edit", _get_start_path(saved)],
    )


async def _load_warnings(context: Context, saved: SavedDefinition) -> list[Notice]:
    conn = context.access.conn
    try:
        definition = await read_definition(conn, saved.workspace_id, saved.body)
    except Invalid as error:  # For example, its connector has been deleted.
        return [Notice(error.describe(), "bad")]
    return [Notice(text, "warn") for text in await list_warnings(conn, saved.workspace_id, definition)]


@action("/definitions/{definition_id:uuid}/start", Permission.RUNS_WRITE, "Start run", "primary")
async def start_definition(context: Context, definition_id: UUID) -> Form:
    saved = await rest.get_definition(context.access, definition_id)
    definition = await read_definition(context.access.conn, context.access.workspace_id, saved.body)
    fields = [
        Field("definition", kind="hidden", default=saved.name),
        *(scope_fields() if definition.needs_targets else ()),
        *([INPUT] if definition.inputs is None else ()),
        Field("priority"),
    ]
    return build_start_form(context, f"Run “{saved.name}”.", fields, definition.inputs)


def _build_editor(
    context: Context, body: Mapping[str, object], current: SavedDefinition | None = None
) -> Form:
    async def submit(form: DefinitionForm) -> Done:
        with blame("definition"):
            saved = await rest.save_definition(context.access, NewDefinition(definition=form.definition))
        is_same = current is not None and saved.id == current.id
        if saved.version != (form.version + 1 if is_same else 1):
            problem = (
                "has changed since you opened it. Open it again" if is_same else "exists. Choose another name"
            )
            raise invalid_fields({"definition": f"The definition “{saved.name}” {problem}."})
        return Done(f"Saved version {saved.version}.", f"/definitions/{saved.id}")

    fields = [
        Field("version", kind="hidden", default=current and current.version),
        Field("definition", "Definition (YAML)", _HELP, kind="code", default=_as_yaml(body)),
    ]
    text = "Started runs keep their version. A new name saves a copy." if current else "Adapt this example."
    return Form(text, submit, model=DefinitionForm, fields=fields, button="Save", can_validate=True)


@action("/definitions/new", Permission.RUNS_WRITE, "Create definition", "primary")
@action("/definitions/copy", Permission.RUNS_WRITE, "Customize")
async def create_definition(context: Context) -> Form:
    original = BUILTIN.get(context.values.get("original", [""])[0], BUILTIN["builtin_only"])
    return _build_editor(context, original.as_json() | {"name": "my_scan"})


@action("/definitions/{definition_id:uuid}/edit", Permission.RUNS_WRITE, "Edit")
async def edit_definition(context: Context, definition_id: UUID) -> Form:
    saved = await rest.get_definition(context.access, definition_id)
    return _build_editor(context, saved.body, saved)


@action("/definitions/{definition_id:uuid}/delete", Permission.RUNS_WRITE, "Delete", "danger")
async def delete_definition(context: Context, definition_id: UUID) -> Form:
    saved = await rest.get_definition(context.access, definition_id)

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_definition(context.access, definition_id, body.reason)
        return Done("Definition deleted.", "/definitions")

    return Form(f"Delete “{saved.name}”? Schedules that use it can no longer start.", submit)
