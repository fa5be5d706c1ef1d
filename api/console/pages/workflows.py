"""Console pages for workflows: their graphs, triggers, runs and definitions."""

from collections.abc import Mapping
from dataclasses import replace
from difflib import unified_diff
from graphlib import TopologicalSorter
from typing import Annotated, Any, Final
from uuid import UUID

import pydantic
import yaml

from api.console.components import (
    Block,
    Chips,
    Column,
    Facts,
    Lines,
    Link,
    Notice,
    Pager,
    Row,
    Stat,
    Stats,
    Table,
    Text,
    Toned,
    View,
)
from api.console.formatting import plural, precise_duration, with_query
from api.console.forms import Done, Field, Form, blame, invalid_fields, scope_fields, validate
from api.console.pages.failures import list_causes
from api.console.pages.releases import load_release_blocks
from api.console.pages.run_list import load_recent_chart, load_run_columns
from api.console.pages.scan_form import (
    INPUT,
    SCAN_TYPES,
    build_start_form,
    describe_missing_programs,
    list_key_fields,
)
from api.console.routing import Context, action, page
from api.console.run_inputs import list_input_fields, list_number_options
from api.console.workflow_graph import lay_out_workflow
from api.definitions import routes as rest
from api.definitions.schemas import NewDefinition
from api.dependencies import PageQuery
from api.runs.routes import list_runs
from api.runs.schemas import RunQuery
from api.schemas import ReasonRequest, RequestModel
from runlane.core.errors import Invalid
from runlane.db.crud import require_found
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.model import MAX_SOURCE_BYTES
from runlane.registry.definitions.service import MAX_VERSIONS, SavedDefinition, read_definition
from runlane.registry.definitions.warnings import list_warnings
from runlane.registry.inspection.queries import RunFilter
from runlane.registry.inspection.run_counts import RECENT_DAYS, count_failures, select_recent_failures
from runlane.registry.inspection.workflow_summaries import RunStatistics, WorkflowSummary
from runlane.registry.releases.queries import list_release_warnings
from runlane.scanning.catalog import TOOLS
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.step_graph import INVENTORY_SUBJECTS, TASK_PREFIX, WORKFLOW_TOOLS

RECENT_RUNS: Final = 10
MAX_CAUSES: Final = 10

_HELP: Final = (
    "Each entry under “jobs” is a step: “run” says what it does, “needs” names the steps before it and "
    "“config” has its options. A step runs task:NAME, wait, approval, receive or a scan tool: "
    f"{', '.join(sorted(name for name, tool in TOOLS.items() if tool.category != 'bench'))}."
)
_EXAMPLE: Final = {
    "name": "my_workflow",
    "jobs": {
        "review": {"run": "approval", "config": {"message": "Go ahead?"}},
        "pause": {"run": "wait", "needs": ["review"], "config": {"duration": "10s"}},
    },
}


class DefinitionForm(RequestModel):
    definition: Annotated[str, pydantic.Field(max_length=MAX_SOURCE_BYTES)]
    version: int = 0
    """The version that the editor showed."""


def _as_yaml(body: Mapping[str, Any]) -> str:
    # PostgreSQL does not keep the order of keys, so show the steps in the order in which they run.
    needs = {name: step.get("needs", ()) for name, step in body["jobs"].items()}
    jobs = {name: body["jobs"][name] for name in TopologicalSorter(needs).static_order()}
    return yaml.safe_dump({"name": body["name"], **body, "jobs": jobs}, sort_keys=False, allow_unicode=True)


def _get_start_path(saved: WorkflowSummary) -> str:
    body: Mapping[str, Any] = saved.body
    needs_targets = any(
        step.get("for_each") in INVENTORY_SUBJECTS
        or not (step["run"] in WORKFLOW_TOOLS or step["run"].startswith(TASK_PREFIX))
        for step in body["jobs"].values()
    )
    if needs_targets and not body.keys() & {"inputs", "input_schema"}:
        return with_query("/runs/new", definition=saved.name)
    return f"/workflows/{saved.id}/start"


def _link(workflow: WorkflowSummary) -> Link:
    return Link(workflow.name, f"/workflows/{workflow.id or f'builtin/{workflow.name}'}")


def _list_triggers(workflow: WorkflowSummary) -> list[tuple[str, Link]]:
    triggers = [("Event", Link(each, with_query("/events", type=each))) for each in workflow.events]
    for schedule in workflow.schedules:
        name = f"{schedule.name} (paused)" if schedule.is_paused else schedule.name
        triggers.append(("Schedule", Link(name, f"/schedules/{schedule.id}")))
    return triggers


def _describe_triggers(workflow: WorkflowSummary) -> Lines:
    waiting = workflow.waiting_events and Toned(f"{plural(workflow.waiting_events, 'event')} waiting", "warn")
    return Lines([link for _, link in _list_triggers(workflow)] or "On request", waiting)


def _format_rate(statistics: RunStatistics) -> str | None:
    return None if statistics.failure_rate is None else f"{100 * statistics.failure_rate:.3g}%"


def _format_duration(seconds: float | None) -> str | None:
    return None if seconds is None else precise_duration(seconds)


def _get_runs_path(workflow: WorkflowSummary, status: str | None = None) -> str:
    return with_query("/runs", workflow=workflow.name, status=status)


def _link_failures(workflow: WorkflowSummary) -> object:
    rate = _format_rate(workflow.statistics)
    if rate and workflow.statistics.failed:
        return Link(Toned(rate, "bad"), _get_runs_path(workflow, "failed"))
    return rate


def _describe(workflow: WorkflowSummary) -> Lines:
    if workflow.id is None:
        return Lines(_link(workflow), SCAN_TYPES[workflow.name])
    return Lines(_link(workflow), f"{plural(len(workflow.body['jobs']), 'step')}, version {workflow.version}")


def _build_table(workflows: list[WorkflowSummary]) -> Table:
    columns = [Column("Workflow", _describe)]
    if any(each.id or each.schedules for each in workflows):
        columns.append(Column("Triggers", _describe_triggers))
    if any(each.statistics.runs for each in workflows):
        columns += [
            Column("Runs", lambda each: Link(each.statistics.runs, _get_runs_path(each)), "xxs"),
            Column("Failed", _link_failures, "xxs"),
            Column("Duration", lambda each: _format_duration(each.statistics.median_s), "xxs"),
            Column("Last run", "statistics.last_run_at", "xs"),
        ]
    return Table(workflows, columns, key="name", actions=lambda each: [_get_start_path(each)])


async def _load_notices(context: Context, name: str | None = None) -> list[Block]:
    warnings = await list_release_warnings(context.access.conn, context.access.workspace_id, name)
    return [Notice(text, "warn") for text in warnings]


@page("/workflows", Permission.RUNS_READ, "Workflows")
async def list_workflows(context: Context) -> View:
    workflows = (await rest.list_workflows(context.access)).items
    own = [each for each in workflows if each.id]
    saved = replace(
        _build_table(own),
        title="Your workflows",
        note=f"Runs, failure rate and median duration cover the last {RECENT_DAYS} days." if own else "",
        empty="None yet. Load one from Python with `runlane up --app MODULE`, or create one in YAML.",
    )
    builtin = replace(
        _build_table([each for each in workflows if not each.id]),
        title="Built-in scans",
        note=await describe_missing_programs(context),
        has_export=False,
    )
    blocks = [*await _load_notices(context), saved, *await load_release_blocks(context)]
    use = await context.load_use()
    if use.has_scans or not use.has_workflows:
        blocks.append(builtin)
    return View("Workflows", blocks, actions=["/workflows/new"])


@page("/workflows/builtin/{builtin_name}", Permission.RUNS_READ)
async def show_builtin(context: Context, builtin_name: str) -> View:
    workflows = {each.name: each for each in (await rest.list_workflows(context.access)).items if not each.id}
    workflow = require_found(workflows.get(builtin_name), "workflow", builtin_name[:64])
    return View(
        workflow.name,
        await _load_blocks(context, workflow),
        badges=[SCAN_TYPES[workflow.name]],
        actions=[f"/workflows/copy?original={workflow.name}", _get_start_path(workflow)],
    )


@page("/workflows/{definition_id:uuid}", Permission.RUNS_READ)
async def show_workflow(context: Context, definition_id: UUID) -> View:
    workflows = {each.id: each for each in (await rest.list_workflows(context.access)).items}
    workflow = require_found(workflows.get(definition_id), "workflow", definition_id)
    found = await rest.list_definition_versions(context.access, definition_id, context.query(PageQuery))
    path = f"/workflows/{definition_id}"
    columns = [
        Column(
            "Version", lambda each: Link(f"Version {each.version}", f"{path}/versions/{each.version}"), "xs"
        ),
        Column("Saved by", "saved_by"),
        Column("Saved", "saved_at", "xs"),
    ]
    versions = Table(found.items, columns, title="Versions", key="version")
    return View(
        workflow.name,
        [*await _load_blocks(context, workflow, versions), Pager(found.next)],
        badges=[f"Version {workflow.version}", workflow.release and Chips([workflow.release])],
        actions=[
            f"{path}/delete",
            *([] if workflow.release else [f"{path}/edit"]),
            f"{path}/schedule",
            _get_start_path(workflow),
        ],
    )


@page("/workflows/{definition_id:uuid}/versions/{version:int}", Permission.RUNS_READ)
async def show_version(context: Context, definition_id: UUID, version: int) -> View:
    paging = validate(PageQuery, {"limit": MAX_VERSIONS})
    found = await rest.list_definition_versions(context.access, definition_id, paging)
    versions = {each.version: each for each in found.items}
    shown = require_found(versions.get(version), "version", version)
    text = _as_yaml(shown.body)
    facts = {
        "Workflow": Link(shown.body["name"], f"/workflows/{definition_id}"),
        "Saved by": shown.saved_by,
        "Saved": shown.saved_at,
    }
    changes = None
    if previous := versions.get(version - 1):
        before = _as_yaml(previous.body).splitlines()
        lines = unified_diff(
            before, text.splitlines(), f"version {previous.version}", f"version {version}", lineterm=""
        )
        changes = "\n".join(lines) or "Nothing has changed."
    return View(
        f"{shown.body['name']}, version {version}",
        [Facts(facts), Text("Changes", changes), Text("Definition", text)],
    )


async def _load_blocks(
    context: Context, workflow: WorkflowSummary, *beside_triggers: Block
) -> list[Block | None]:
    runs = (
        await list_runs(context.access, validate(RunQuery, {"workflow": workflow.name, "limit": RECENT_RUNS}))
    ).items
    recent = Table(
        runs,
        await load_run_columns(context, runs),
        title="Recent runs",
        empty="No runs yet.",
        more=Link("All runs", _get_runs_path(workflow)),
    )
    triggers = Table(
        _list_triggers(workflow),
        [Column("Kind", lambda row: row[0], "xs"), Column("Trigger", lambda row: row[1])],
        title="Triggers",
        note=f"{plural(workflow.waiting_events, 'event')} waiting" if workflow.waiting_events else "",
        empty="It starts only on request. No event or schedule starts it.",
    )
    return [
        *await _load_notices(context, workflow.name),
        Row([_build_stats(workflow), await load_recent_chart(context, workflow.name)])
        if workflow.statistics.runs
        else None,
        await _load_failures(context, workflow) if workflow.statistics.failed else None,
        *await _load_graph(context, workflow),
        recent,
        Row([triggers, *beside_triggers]),
        Text("Definition", _as_yaml(workflow.body), is_folded=True),
    ]


async def _load_failures(context: Context, workflow: WorkflowSummary) -> Table:
    failures = select_recent_failures(RunFilter(workflow=workflow.name))
    counts = await count_failures(context.access.conn, context.access.workspace_id, failures)
    return list_causes(counts, failures, MAX_CAUSES)


def _build_stats(workflow: WorkflowSummary) -> Stats:
    numbers = workflow.statistics
    slowest = numbers.p95_s and f"95% within {_format_duration(numbers.p95_s)}"
    return Stats(
        [
            Stat("Runs", numbers.runs, _get_runs_path(workflow), f"Last {RECENT_DAYS} days"),
            Stat("Open", numbers.open, _get_runs_path(workflow, "accepted,running")),
            Stat(
                "Failure rate",
                _format_rate(numbers) or "",
                _get_runs_path(workflow, "failed"),
                f"{numbers.failed:,} failed",
            ),
            Stat(
                "Median duration",
                _format_duration(numbers.median_s) or "",
                _get_runs_path(workflow, "completed") + "&sort=-duration",
                slowest,
            ),
        ]
    )


async def _load_graph(context: Context, workflow: WorkflowSummary) -> list[Block]:
    """Return the warnings about a workflow and, if it is valid, its graph."""
    access = context.access
    try:
        definition = await read_definition(access.conn, access.workspace_id, workflow.body)
    except Invalid as error:  # For example, its connector has been deleted.
        return [Notice(error.describe(), "bad")]
    warnings = await list_warnings(access.conn, access.workspace_id, definition)
    return [*(Notice(text, "warn") for text in warnings), lay_out_workflow(definition)]


@action("/workflows/{definition_id:uuid}/start", Permission.RUNS_WRITE, "Start run", "primary")
async def start_definition(context: Context, definition_id: UUID) -> Form:
    saved = await rest.get_definition(context.access, definition_id)
    definition = await read_definition(context.access.conn, context.access.workspace_id, saved.body)
    inputs = list_input_fields(definition)
    fields = [
        Field("definition", kind="hidden", default=saved.name),
        *(scope_fields() if definition.needs_targets else ()),
        *([INPUT] if inputs is None else ()),
        *list_key_fields(definition),
        Field("priority"),
        *list_number_options(definition),
    ]
    warnings = await list_release_warnings(context.access.conn, context.access.workspace_id, saved.name)
    return build_start_form(context, " ".join([f"Run “{saved.name}”.", *warnings]), fields, inputs or ())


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
            raise invalid_fields({"definition": f"The workflow “{saved.name}” {problem}."})
        return Done(f"Saved version {saved.version}.", f"/workflows/{saved.id}")

    fields = [
        Field("version", kind="hidden", default=current and current.version),
        Field("definition", "Definition (YAML)", _HELP, kind="code", default=_as_yaml(body)),
    ]
    text = "Started runs keep their version. A new name saves a copy." if current else "Adapt this example."
    return Form(text, submit, model=DefinitionForm, fields=fields, button="Save", can_validate=True)


@action("/workflows/new", Permission.RUNS_WRITE, "Create workflow", "primary")
@action("/workflows/copy", Permission.RUNS_WRITE, "Customize")
async def create_definition(context: Context) -> Form:
    original = BUILTIN.get(context.value("original"))
    return _build_editor(context, original.as_json() | {"name": "my_scan"} if original else _EXAMPLE)


@action("/workflows/{definition_id:uuid}/edit", Permission.RUNS_WRITE, "Edit")
async def edit_definition(context: Context, definition_id: UUID) -> Form:
    saved = await rest.get_definition(context.access, definition_id)
    return _build_editor(context, saved.body, saved)


@action("/workflows/{definition_id:uuid}/delete", Permission.RUNS_WRITE, "Delete", "danger")
async def delete_definition(context: Context, definition_id: UUID) -> Form:
    saved = await rest.get_definition(context.access, definition_id)

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_definition(context.access, definition_id, body.reason)
        return Done("Workflow deleted.", "/workflows")

    return Form(f"Delete “{saved.name}”? Schedules that use it can no longer start.", submit)
