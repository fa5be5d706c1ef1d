"""The console form that starts a run. The form for schedules uses the same fields."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Final, cast
from uuid import UUID

import pydantic
from fastapi import Response

from api.console.forms import Done, Field, Form, blame, invalid_fields, parse, scope_fields, validate
from api.console.pages.policies import load_network_field
from api.console.routing import Context, action
from api.console.run_inputs import RunInputField, build_input_model, check_decimals, read_input
from api.dependencies import PageQuery
from api.runs.routes import preview_replace, start_run
from api.runs.schemas import RunOptions, StartQuery, StartRequest
from api.schemas import DefinitionRef, Name, NetworkRef, Printable, RunInput, ScopeParams
from api.workers.routes import list_workers
from runlane.core import keepalives
from runlane.core.addresses import parse_address
from runlane.core.errors import Conflict
from runlane.core.hosts import format_endpoint
from runlane.core.names import is_uuid
from runlane.db import query
from runlane.db.pagination import MAX_LIMIT
from runlane.db.rehearsals import rehearse
from runlane.inventory.targets import service as targets
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.model import Definition
from runlane.registry.definitions.service import find_definition, list_all_definitions
from runlane.registry.runs.action_plans import PLAN_CHANGED, ActionPlan
from runlane.scanning.catalog import PROGRAMS, TOOLS
from runlane.scanning.tools import Category
from runlane.work.triggers import select_workspaces
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.key_waits import IfRunning

SCAN_TYPES: Final = {
    "domain_discovery": "Standard: built-in checks, plus nmap, httpx and nuclei",
    "builtin_only": "Built-in checks only: subdomains, ports, web, DNS and services",
    "third_party_discovery": "Standard, plus subfinder, which sends domains to third parties",
}
"""What each built-in definition runs."""
SHARED_OPTIONS: Final = frozenset({"ports", "resolver", "default_logins", "intrusive"})
"""The form's fields that are options of every step."""


def _add_dns_port(text: str) -> str:
    address = parse_address(text.removeprefix("[").removesuffix("]"))
    return text if address is None else format_endpoint(str(address), 53)


class ScanOptions(ScopeParams):
    """The extra fields that the console's scan form offers in addition to those of the REST API."""

    network: NetworkRef = None
    ports: Annotated[Printable, pydantic.Field(max_length=2000)] | None = None
    resolver: Annotated[Name, pydantic.AfterValidator(_add_dns_port)] | None = None
    default_logins: bool = False
    intrusive: bool = False
    screenshots: bool = False


class ScanForm(RunOptions, ScanOptions):
    input: pydantic.Json[RunInput] = pydantic.Field(default_factory=dict)
    no_reuse: bool = pydantic.Field(False, exclude=True)
    if_running: IfRunning | None = pydantic.Field(None, exclude=True)
    is_correction: bool = pydantic.Field(False, exclude=True)
    repeats_pivots: bool = pydantic.Field(False, exclude=True)
    as_typed: bool = pydantic.Field(False, exclude=True)


NO_REUSE: Final = Field(
    "no_reuse",
    "Run its key again",
    "This workflow runs once per key. Check first that a second run would not repeat an effect.",
)
REPEATS_PIVOTS: Final = Field("repeats_pivots", "Start it anyway", "", is_required=True)
INPUT: Final = Field(
    "input", help='For the run’s steps: a JSON object such as {"version": "1.4"}.', kind="textarea"
)


def list_key_fields(definition: Definition, *, has_key: bool = False) -> list[Field]:
    """Return the choice of what a start does if its key is taken, unless the run has no key or reuses it."""
    if definition.reuse or not (definition.key or has_key):
        return []
    choices = {"wait": "Begin after that run", "replace": "Cancel that run, and begin in its place"}
    return [
        Field(
            "if_running",
            "If an open run has the same key",
            "Otherwise the start is refused.",
            choices=choices,
        )
    ]


async def describe_missing_programs(context: Context) -> str:
    """Return a sentence that names the programs that the workspace's online workers lack, if any."""
    if not context.can(Permission.WORKERS_READ):
        return ""
    workers = await list_workers(context.access, validate(PageQuery, {"limit": MAX_LIMIT}))
    toolsets = {name for worker in workers.items if worker.status == "online" for name in worker.toolsets}
    if not workers.items and await _has_local_scanner(context):
        return "`runlane up` starts a scan worker by itself as soon as there is a target."
    if not toolsets:
        return "None of this workspace's scan workers is online. Add one under Workers."
    tools = {step.tool_id for each in BUILTIN.values() for step in each.steps if step.is_optional}
    missing = sorted({PROGRAMS[tool][0].name for tool in tools if TOOLS[tool].toolset not in toolsets})
    return f"Your online workers lack {', '.join(missing)}. Runs skip them." if missing else ""


async def _has_local_scanner(context: Context) -> bool:
    """Return whether `runlane up` provides this workspace's scan worker, as it does for the first one."""
    if not keepalives.is_supervised():
        return False
    async with context.resources.system_connection(context.access.workspace_id) as conn:
        return bool(await query.fetch_value(conn, select_workspaces(None)) == context.access.workspace_id)


async def load_scan_fields(context: Context) -> list[Field]:
    saved = await list_all_definitions(context.access.conn, context.access.workspace_id)
    definitions = SCAN_TYPES | {each.name: each.name for each in saved}
    intrusive_fields = [
        Field("default_logins", "Try default passwords", "Failed sign-ins can lock accounts."),
        Field("intrusive", "Intrusive scan", "Tries exploits and follows unknown links. May change targets."),
    ]
    target, *others = scope_fields()
    return [
        replace(target, help="Domains, IP addresses or CIDR ranges, one per line.", kind="textarea"),
        *others,
        Field(
            "definition",
            "Definition",
            await describe_missing_programs(context),
            choices=definitions,
            default="domain_discovery",
        ),
        Field("priority", is_advanced=True),
        Field("ports", help="Such as 22,443,8000-8100."),
        Field("resolver", "DNS server", "An IP address, optionally with a port.", is_advanced=True),
        replace(await load_network_field(context, "The network of the entered targets."), is_advanced=True),
        *(intrusive_fields if context.can(Permission.RUNS_INTRUSIVE) else ()),
        Field("screenshots", "Take screenshots", "Needs a scan worker with Chromium."),
        replace(INPUT, is_advanced=True),
    ]


async def resolve_scan(
    context: Context, body: ScanForm, shown: Collection[str] = (), inputs: Sequence[RunInputField] = ()
) -> dict[str, object]:
    """Convert the submitted scan form to the fields of a request to start a run.

    This also creates each entered target that does not exist yet. The targets that the form had `shown` keep
    their networks. `inputs` are the form's fields for the run's input.
    """
    run_input = body.input | read_input(inputs, context.value)
    if run_input or not body.scope:
        found = await find_definition(context.access.conn, context.access.workspace_id, body.definition)
        if found.definition.needs_targets and not body.scope:
            raise invalid_fields({"target": "Enter at least one target, host, tag or project."})
        if not body.as_typed:
            check_decimals(found.definition, run_input)
    access, entries = context.access, [text for text in body.target if text in shown or is_uuid(text)]
    for text in (text for text in body.target if text not in entries):
        with blame("target"):
            target = await targets.find_target(access.conn, access.workspace_id, text, body.network)
        if target is None:
            access.principal.require(Permission.TARGETS_WRITE)
            target = await targets.create_target(
                access.conn, access.workspace_id, text, body.network, access.audit_context(None)
            )
        entries.append(str(target.id))
    values: dict[str, object] = {"scope": body.scope.as_json() | {"targets": entries}, "input": run_input}
    if options := body.model_dump(include=set(SHARED_OPTIONS), exclude_defaults=True):
        values["config"] = {"*": options}
    if body.screenshots:
        values["definition"] = await _add_screenshot_step(context, body)
    return body.model_dump(exclude=set(ScanOptions.model_fields)) | values


async def _add_screenshot_step(context: Context, body: ScanForm) -> object:
    definition = (
        await find_definition(context.access.conn, context.access.workspace_id, body.definition)
    ).definition
    if any(step.tool.category is Category.SCREENSHOT for step in definition.scan_steps):
        return body.definition
    needs = [step.step_id for step in definition.scan_steps if step.tool.category is Category.HTTP_PROBE]
    steps = cast("dict[str, object]", definition.as_json()["jobs"])
    return {
        "name": definition.name,
        "jobs": {**steps, "screenshots": {"run": "screenshot", "needs": needs, "tolerance": "99%"}},
    }


def build_start_form(
    context: Context,
    text: str,
    fields: Sequence[Field],
    inputs: Sequence[RunInputField] = (),
    definition: str | Mapping[str, object] | None = None,
    original_id: UUID | None = None,
) -> Form:
    """Build a form that starts a run. The `inputs` come before the other `fields`.

    Without a `definition`, one of the `fields` must name it. `original_id` is the run that it may correct.
    """

    async def build_request(body: ScanForm) -> StartRequest:
        first, *others = (*body.target, *body.host, *body.tag, *body.project) or ("",)
        name = f"{first[:150]} and {len(others)} more" if others else first[:200]
        values = await resolve_scan(context, body, inputs=inputs)
        links = {"corrects": original_id if body.is_correction else None, "shown": context.shown}
        return validate(StartRequest, values | links | {"name": name or None})

    async def plan() -> ActionPlan | None:
        if context.value("if_running") != "replace":
            return None
        body = parse(model, {field.name: context.values.get(field.name, ()) for field in shown_fields})
        async with rehearse(context.access.conn):  # The request creates the targets that it lacks.
            return await preview_replace(context.access, await build_request(body))

    async def submit(body: ScanForm) -> object:
        if REPEATS_PIVOTS in fields and not body.repeats_pivots:
            raise invalid_fields({REPEATS_PIVOTS.name: "Confirm that an irreversible step may run again."})
        run = await build_request(body)
        if context.shown is None and (unseen := await plan()):
            if unseen.run_ids:
                raise Conflict(
                    "Nothing has started yet. Check what will happen, and confirm.", code=PLAN_CHANGED
                )
            run = run.model_copy(update={"shown": unseen.shown})
        options = StartQuery(reuse=False if body.no_reuse else None, if_running=body.if_running)
        started = await start_run(context.access, run, options, Response(), context.resources)
        if isinstance(started, Response):
            return started
        message = (
            "This run already has the key, so none was started." if started.is_reused else "Run started."
        )
        return Done(f"{message} {started.warning or ''}".strip(), f"/runs/{started.run_id}")

    model = build_input_model(ScanForm, inputs)
    if definition:
        model = pydantic.create_model("StartForm", __base__=model, definition=(DefinitionRef, definition))
    shown_fields = [*(each.describe() for each in inputs), *fields]
    has_choice = any(field.name == "if_running" for field in fields)
    return Form(
        text,
        submit,
        model=model,
        fields=shown_fields,
        plan=plan if has_choice else None,
        can_replan=has_choice,
    )


@action("/runs/new", Permission.RUNS_WRITE, "Scan", "primary")
async def start_scan(context: Context) -> Form:
    target, *others = await load_scan_fields(context)
    text = f"New targets are added to the workspace. {await describe_missing_programs(context)}"
    return build_start_form(context, text, [target, *(replace(each, is_advanced=True) for each in others)])
