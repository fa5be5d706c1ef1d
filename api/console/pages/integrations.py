"""Console pages for integrations and their deliveries."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final, Literal
from uuid import UUID

import pydantic
from fastapi import Response

from api.console.components import (
    Column,
    Facts,
    Link,
    Notice,
    Pager,
    Severity,
    Status,
    Table,
    Text,
    View,
    id_link,
)
from api.console.formatting import as_text, humanize, plural, with_query
from api.console.forms import REASON, Done, Field, Form, invalid_fields, parse, scope_fields, validate
from api.console.pages.events import subject_link
from api.console.pages.keys import show_secret
from api.console.pages.lanes import warn_if_behind
from api.console.pages.run_list import link_run
from api.console.routing import Context, action, page
from api.console.time_zones import absolute_time, to_parameter
from api.dependencies import PageQuery
from api.integrations import routes as rest
from api.integrations.schemas import (
    Integration,
    IntegrationName,
    IntegrationPatch,
    NewIntegration,
    ReplayRequest,
)
from api.projects.schemas import ProjectName
from api.schemas import EventFilterParams, ReasonRequest, RequestModel, ScopeParams, Timestamp
from runlane.alerts.integrations import replay
from runlane.alerts.integrations.model import (
    IntegrationKind,
    Preset,
    can_receive,
    list_presets,
)
from runlane.alerts.integrations.secrets import IntegrationRef, list_credentials
from runlane.alerts.integrations.transports.smtp import Security
from runlane.alerts.integrations.transports.webhook import HEADER_PREFIX, WebhookSecrets
from runlane.bridge.events import LEAVES, Lane
from runlane.bridge.events.filters import describe_type
from runlane.core import names
from runlane.db.crud import require_found
from runlane.db.pagination import PageRequest
from runlane.registry.inspection.listing import list_runs
from runlane.registry.inspection.queries import RunFilter
from runlane.registry.runs.action_plans import ActionPlan, PlanLine, build_plan
from runlane.workspaces.api_keys import Permission
from runlane_sdk._values.validation import describe_problem

_TOKEN: Final = Field("secrets_token", "API token", kind="password")
_WEBHOOK_URL: Final = Field("secrets_url", "Incoming webhook URL", kind="password")
_HEADERS: Final = Field(
    "secrets_headers", "Secret headers", "One per line, such as `X-Api-Key: VALUE`.", kind="textarea"
)
_OPTIONAL: Final = ("config_port", "config_username", "secrets_password", _HEADERS.name)
_RECENT: Final = timedelta(days=7)
_SETTINGS: Final = {
    "slack": [replace(_WEBHOOK_URL, help="From Incoming Webhooks in the settings of your Slack app.")],
    "teams": [replace(_WEBHOOK_URL, help="From a Teams workflow that posts webhook requests to a channel.")],
    "discord": [replace(_WEBHOOK_URL, help="From Integrations in the channel's settings.")],
    "email": [
        Field("config_recipients", "Recipients", "Separate addresses with commas."),
        Field("config_sender", "Sender address", kind="email"),
        Field("config_host", "SMTP server"),
        Field(
            "config_security", "Encryption", choices={"starttls": "STARTTLS", "tls": "TLS", "none": "None"}
        ),
        Field("config_port", "Port", "Defaults to 587 for STARTTLS, 465 for TLS and otherwise 25."),
        Field("config_username", "User name"),
        Field("secrets_password", "Password", kind="password"),
    ],
    "telegram": [Field("config_chat_id", "Chat ID", "A number or @channel.", kind="text"), _TOKEN],
    "github": [Field("config_repository", "Repository", "As owner/name."), _TOKEN],
    "gitea": [
        Field("config_url", "Server URL"),
        Field("config_repository", "Repository", "As owner/name."),
        _TOKEN,
    ],
    "jira": [
        Field("config_url", "Site URL"),
        Field("config_email", "Email"),
        Field("config_project", "Project key"),
        _TOKEN,
    ],
    "linear": [Field("config_team_id", "Team ID"), _TOKEN],
    "webhook": [Field("config_url", "URL"), _HEADERS],
}
"""The settings of each kind, named after their place in `NewIntegration`."""


class KindForm(RequestModel):
    kind: IntegrationKind = IntegrationKind.SLACK
    project: ProjectName | None = None


class EventsForm(EventFilterParams):
    preset: Preset | None = None


class IntegrationForm(ScopeParams):
    name: IntegrationName
    preset: Preset = Preset.URGENT_FINDINGS
    config_url: str = ""
    config_chat_id: int | str = pydantic.Field("", union_mode="left_to_right")
    config_repository: str = ""
    config_email: str = ""
    config_project: str = ""
    config_team_id: str = ""
    config_recipients: str = ""
    config_sender: str = ""
    config_host: str = ""
    config_security: Security = "starttls"
    config_port: int | None = None
    config_username: str = ""
    secrets_password: str = ""
    secrets_url: str = ""
    secrets_token: str = ""
    secrets_headers: str = ""
    remove_headers: bool = False

    def to_request(self, kind: str) -> NewIntegration:
        nested: dict[str, dict[str, object]] = {"config": {}, "secrets": {}}
        for field in _SETTINGS[kind]:
            section, _, name = field.name.partition("_")
            if field.name in self.model_fields_set:
                nested[section][name] = getattr(self, field.name)
        if kind == IntegrationKind.WEBHOOK:
            nested["secrets"] = _parse_headers(self.secrets_headers)
        return validate(
            NewIntegration,
            {
                "kind": kind,
                "scope": self.scope,
                **nested,
                **self.model_dump(include=set(NewIntegration.model_fields)),
            },
        )


class RedeliveryForm(ReasonRequest):
    since: Timestamp
    state: Literal["failed", "skipped", "delivered"] = "failed"


def _parse_headers(text: str) -> dict[str, object]:
    """Convert lines such as `X-Api-Key: VALUE` to a webhook's secrets. An error never quotes a line."""
    secrets: dict[str, object] = {}
    for number, line in enumerate(text.splitlines(), 1):
        name, colon, value = map(str.strip, line.partition(":"))
        if not (name or colon):
            continue
        if not colon or HEADER_PREFIX + name in secrets:
            problem = "repeats a header" if colon else "has no colon"
        else:
            secrets[HEADER_PREFIX + name] = value
            try:
                WebhookSecrets.model_validate(secrets)
            except pydantic.ValidationError as error:
                problem = (
                    f"is not valid. {describe_problem(error.errors(include_input=False)[0]).rstrip('.')}"
                )
            else:
                continue
        raise invalid_fields(
            {_HEADERS.name: f"Line {number} {problem}. Enter each header once, as NAME: VALUE."}
        )
    return secrets


async def _list_headers(context: Context, integration: Integration) -> list[str]:
    """Return the names of a webhook's secret headers."""
    if integration.kind is not IntegrationKind.WEBHOOK:
        return []
    ref = IntegrationRef(context.access.workspace_id, integration.id)
    return [name.removeprefix(HEADER_PREFIX) for name in await list_credentials(context.access.conn, ref)]


def _status(integration: Integration) -> Status:
    is_failing = integration.failures or integration.poll_error
    return Status("failing" if is_failing and integration.status == "active" else integration.status)


def _get_delivery_status(delivery: replay.Delivery) -> Status:
    return Status("redelivered" if delivery.successor_id else delivery.state)


def _kind_label(kind: str) -> str:
    return "GitHub" if kind == "github" else humanize(kind)


def _describe_events(integration: Integration) -> object:
    labels = {(each.types, each.min_severity): each.label for each in list_presets(integration.kind).values()}
    return labels.get((integration.types, integration.min_severity), list(integration.types) or "All")


def _preset_field(kind: IntegrationKind, help_text: str = "") -> Field:
    presets = list_presets(kind)
    return Field("preset", "What to send", help_text, choices={name: presets[name].label for name in presets})


CHANNEL_COLUMNS: Final = (
    Column("Status", _status, "s"),
    Column("Integration", lambda row: Link(row.name, f"/integrations/{row.id}"), sort="name"),
    Column("Kind", lambda row: _kind_label(row.kind), "s"),
    Column("Events", _describe_events),
    Column("Scope", lambda row: str(row.scope), "m"),
    Column("Last delivery", "delivered_at", "s"),
)


@page("/integrations", Permission.INTEGRATIONS_READ, "Integrations")
async def list_integrations(context: Context) -> View:
    found = await rest.list_integrations(context.access, context.query(PageQuery))
    table = Table(
        found.items,
        CHANNEL_COLUMNS,
        empty="No integrations yet. Send failures and findings to chat, email, a tracker or a webhook.",
    )
    return View("Integrations", [table, Pager(found.next)], actions=["/integrations/new"])


async def _link_runs(context: Context, subjects: Sequence[str]) -> dict[str, Link]:
    """Name the run of each subject that is a run or one of its steps."""
    ids = {each: UUID(each.split("/")[1]) for each in subjects if each.startswith(names.RUN_PREFIX)}
    if not (ids and context.can(Permission.RUNS_READ)):
        return {}
    filters = RunFilter(ids=list(ids.values()))
    runs = await list_runs(context.access.conn, context.access.workspace_id, filters, PageRequest(len(ids)))
    links = {run.id: link_run(run) for run in runs.items}
    return {subject: links[run_id] for subject, run_id in ids.items() if run_id in links}


@page("/integrations/{integration_id:uuid}", Permission.INTEGRATIONS_READ)
async def show_integration(context: Context, integration_id: UUID) -> View:
    integration = await rest.get_integration(context.access, integration_id, Response())
    deliveries = await rest.list_deliveries(context.access, integration_id, context.query(PageQuery))
    facts = {
        "Kind": _kind_label(integration.kind),
        **{humanize(name): as_text(value) for name, value in integration.config.items()},
        "Secret headers": await _list_headers(context, integration),
        "Events": _describe_events(integration),
        "Minimum severity": integration.min_severity and Severity(integration.min_severity),
        "Scope": str(integration.scope),
        "Last delivery": integration.delivered_at,
        "Tickets read": integration.polled_at,
        "Cannot read tickets": integration.poll_error,
        "Failing since": integration.failing_since,
        "Paused until": integration.paused_until or integration.held_until,
        "Disabled because": integration.disabled_reason,
    }
    runs = await _link_runs(context, [delivery.subject for delivery in deliveries.items])
    columns = [
        Column("Status", _get_delivery_status, "s"),
        Column("Event", lambda delivery: Link(delivery.type, f"/integrations/deliveries/{delivery.id}")),
        Column("Subject", lambda delivery: runs.get(delivery.subject) or subject_link(delivery.subject)),
        Column("Result", lambda delivery: delivery.error or delivery.ticket or delivery.status),
        Column("Attempts", "attempts", "xs"),
        Column("Created", "created_at", "s"),
    ]
    table = Table(deliveries.items, columns, title="Deliveries", empty="Nothing has been sent yet.")
    verbs = (
        ("disable", "redeliver", "events", "edit", "test", "delete")
        if integration.status == "active"
        else ("enable", "edit", "delete")
    )
    actions = [f"/integrations/{integration_id}/{verb}" for verb in verbs]
    return View(
        integration.name,
        [await warn_if_behind(context, Lane.INTEGRATIONS), Facts(facts), table, Pager(deliveries.next)],
        badges=[_status(integration)],
        actions=actions,
    )


@page("/integrations/deliveries/{delivery_id:uuid}", Permission.INTEGRATIONS_READ)
async def show_delivery(context: Context, delivery_id: UUID) -> View:
    delivery = await rest.get_delivery(context.access, delivery_id)
    facts = {
        "Integration": id_link("/integrations", delivery.integration_id),
        "Event": Link(f"#{delivery.sequence}", f"/events/{delivery.sequence}") if delivery.sequence else None,
        "Subject": subject_link(delivery.subject),
        "Created": delivery.created_at,
        "Next attempt": None if delivery.ended_at else delivery.due_at,
        "Ticket": delivery.ticket,
    }
    columns = [
        Column("Outcome", lambda attempt: Status(attempt.outcome), "s"),
        Column("Time", "ended_at", "m"),
        Column("HTTP status", "status", "xs"),
        Column("Error", "error"),
        Column("Response", "excerpt"),
    ]
    latest = Link(
        "This event was redelivered. Open its latest delivery.",
        f"/integrations/deliveries/{delivery.successor_id}",
    )
    blocks = [
        Notice(latest) if delivery.successor_id else None,
        Facts(facts),
        Table(delivery.attempt_history, columns, title="Attempts", wrap=True),
        Text("Body", delivery.body),
    ]
    path = f"/integrations/deliveries/{delivery_id}"
    actions = [f"{path}/resend"] if delivery.ended_at and not delivery.successor_id else []
    if not delivery.ended_at and delivery.attempt_history:
        actions.append(f"{path}/retry")
    return View(delivery.type, blocks, badges=[_get_delivery_status(delivery)], actions=actions)


@action("/integrations/deliveries/{delivery_id:uuid}/resend", Permission.INTEGRATIONS_WRITE, "Redeliver")
async def resend_delivery(context: Context, delivery_id: UUID) -> Form:
    delivery = await rest.get_delivery(context.access, delivery_id)

    async def submit(body: ReasonRequest) -> Done:
        replay = await rest.replay_delivery(context.access, delivery_id, body)
        return Done("Delivery queued.", f"/integrations/deliveries/{replay.id}")

    return Form(f"Send this {delivery.type} event again, with the same event ID?", submit)


@action("/integrations/deliveries/{delivery_id:uuid}/retry", Permission.INTEGRATIONS_WRITE, "Retry now")
async def retry_delivery(context: Context, delivery_id: UUID) -> Form:
    access = context.access
    delivery = await rest.get_delivery(access, delivery_id)
    integration = await rest.get_integration(access, delivery.integration_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        audit = access.audit_context(body.reason)
        is_due = await replay.retry_delivery(access.conn, access.workspace_id, delivery_id, audit)
        return Done("The next attempt is due." if is_due else "The delivery is being sent, or has ended.")

    text = f"Make the next attempt to deliver this {delivery.type} event now? It counts toward the limit."
    if integration.held_until and integration.held_until > datetime.now(UTC):
        text += f" Nothing is sent to this receiver before {absolute_time(integration.held_until)}."
    if integration.is_ordered:
        text += " Earlier events that are waiting still go first."
    return Form(text, submit)


@action("/integrations/{integration_id:uuid}/redeliver", Permission.INTEGRATIONS_WRITE, "Redeliver events")
async def redeliver_events(context: Context, integration_id: UUID) -> Form:
    integration = await rest.get_integration(context.access, integration_id, Response())

    async def submit(body: RedeliveryForm) -> Done:
        request = validate(ReplayRequest, body.model_dump())
        done = await rest.replay_deliveries(context.access, integration_id, request)
        more = " More match, so repeat this." if done.has_more else ""
        return Done(f"Queued {plural(done.deliveries, 'event')}.{more}")

    since = datetime.now(UTC).replace(second=0, microsecond=0) - _RECENT
    fields = [Field("since", default=to_parameter(since)), Field("state", "Latest delivery"), REASON]

    async def plan() -> ActionPlan:
        values = {field.name: context.values.get(field.name, [str(field.default or "")]) for field in fields}
        request = validate(ReplayRequest, parse(RedeliveryForm, values).model_dump())
        ref = IntegrationRef(context.access.workspace_id, integration_id)
        types = await replay.count_replayable(context.access.conn, ref, request.since, request.state)
        lines = [PlanLine(name, [plural(count, "event")]) for name, count in types.most_common()]
        return replace(build_plan(f"This queues {plural(types.total(), 'event')}.", []), lines=lines)

    text = (
        f"Send events to “{integration.name}” again, oldest first and with the same event IDs. Only an "
        "event's latest delivery counts, so a failure that was redelivered is left out."
    )
    return Form(text, submit, model=RedeliveryForm, fields=fields, plan=plan, can_replan=True)


@action("/integrations/new", Permission.INTEGRATIONS_WRITE, "Add integration", "primary")
async def choose_kind(_context: Context) -> Form:
    async def submit(body: KindForm) -> Done:
        return Done("", with_query(f"/integrations/new/{body.kind}", project=body.project))

    kind = Field("kind", choices={kind: _kind_label(kind) for kind in _SETTINGS})
    return Form(
        "Choose where to send events. Its settings come next.",
        submit,
        model=KindForm,
        fields=[kind, Field("project", kind="hidden")],
    )


@action("/integrations/new/{kind}", Permission.INTEGRATIONS_WRITE, "Add integration")
async def create_integration(context: Context, kind: str) -> Form:
    settings = require_found(_SETTINGS.get(kind), "integration_kind", kind[:64])

    async def submit(body: IntegrationForm) -> Done | View:
        created = await rest.create_integration(
            context.access, context.resources, body.to_request(kind), Response()
        )
        path = f"/integrations/{created.id}"
        if created.signing_key:
            return show_secret(
                "Webhook signing key", created.signing_key, Link("Go to the integration", path)
            )
        return Done("Integration added.", path)

    fields = [
        Field("name"),
        *(replace(field, is_required=field.name not in _OPTIONAL) for field in settings),
        _preset_field(IntegrationKind(kind)),
        *scope_fields(),
    ]
    return Form(f"Enter the {_kind_label(kind)} settings.", submit, model=IntegrationForm, fields=fields)


@action("/integrations/{integration_id:uuid}/edit", Permission.INTEGRATIONS_WRITE, "Edit")
async def edit_integration(context: Context, integration_id: UUID) -> Form:
    response = Response()
    integration = await rest.get_integration(context.access, integration_id, response)
    fields, other_config = [Field("name", default=integration.name)], dict(integration.config)
    for field in _SETTINGS[integration.kind]:
        current = other_config.pop(field.name.removeprefix("config_"), None)
        fields.append(replace(field, default=current, is_required=field.name not in _OPTIONAL))
    is_webhook = integration.kind is IntegrationKind.WEBHOOK
    if headers := await _list_headers(context, integration):
        fields.append(Field("remove_headers", "Remove the secret headers"))

    async def submit(body: IntegrationForm) -> None:
        new = body.to_request(integration.kind)
        config = other_config | new.config
        if new.secrets and body.remove_headers:
            raise invalid_fields({"remove_headers": "Enter new headers or remove them, but not both."})
        keeps_headers = is_webhook and not (new.secrets or body.remove_headers)
        if keeps_headers and headers and config != integration.config:
            raise invalid_fields({_HEADERS.name: "Enter the headers again for the new URL, or remove them."})
        patch = IntegrationPatch(name=new.name, config=config, secrets=None if keeps_headers else new.secrets)
        await rest.update_integration(
            context.access, context.resources, integration_id, patch, response, response.headers["ETag"]
        )

    text = "Credentials cannot be read back, so enter them again."
    if is_webhook:
        text = "The changes apply to future attempts."
    if headers:
        text += (
            f" Headers that you enter replace all of these: {', '.join(headers)}. A new URL needs them again."
        )
    return Form(text, submit, "Integration saved.", model=IntegrationForm, fields=fields, button="Save")


@action("/integrations/{integration_id:uuid}/events", Permission.INTEGRATIONS_WRITE, "Choose events")
async def choose_events(context: Context, integration_id: UUID) -> Form:
    response = Response()
    integration = await rest.get_integration(context.access, integration_id, response)

    async def submit(body: EventsForm) -> None:
        chosen = {"preset": body.preset, "scope": body.scope} if body.preset else dict(body.filter)
        patch = validate(IntegrationPatch, chosen)
        await rest.update_integration(
            context.access, context.resources, integration_id, patch, response, response.headers["ETag"]
        )

    kind = integration.kind
    names = {*integration.types, *(name for name in LEAVES if can_receive(kind, [name], name))}
    labels = {name: humanize(describe_type(name).replace("*", "(all)")) for name in names}
    choices = dict(sorted(labels.items(), key=lambda choice: choice[1]))
    fields = [
        _preset_field(kind, "A preset replaces the minimum severity and the events."),
        *scope_fields(integration.scope),
        Field("min_severity", "Minimum severity", default=integration.min_severity),
        Field(
            "type",
            "Events",
            "Select none for all but routine events.",
            choices=choices,
            default=list(integration.types),
        ),
    ]
    text = f"Choose what to send to “{integration.name}”."
    return Form(text, submit, "Events changed.", model=EventsForm, fields=fields)


@action("/integrations/{integration_id:uuid}/test", Permission.INTEGRATIONS_WRITE, "Send test")
async def send_test(context: Context, integration_id: UUID) -> Form:
    integration = await rest.get_integration(context.access, integration_id, Response())
    text = f"Send a test message to “{integration.name}”? The result appears under Deliveries."
    return Form(
        text, lambda _: rest.send_test_delivery(context.access, integration_id), "Test queued.", fields=[]
    )


@action("/integrations/{integration_id:uuid}/disable", Permission.INTEGRATIONS_WRITE, "Disable")
async def disable_integration(context: Context, integration_id: UUID) -> Form:
    integration = await rest.get_integration(context.access, integration_id, Response())
    text = f"Deliveries to “{integration.name}” will be skipped until you enable it."
    return Form(
        text, partial(rest.disable_integration, context.access, integration_id), "Integration disabled."
    )


@action("/integrations/{integration_id:uuid}/enable", Permission.INTEGRATIONS_WRITE, "Enable")
async def enable_integration(context: Context, integration_id: UUID) -> Form:
    integration = await rest.get_integration(context.access, integration_id, Response())
    text = f"“{integration.name}” will receive new events again."
    return Form(
        text, partial(rest.enable_integration, context.access, integration_id), "Integration enabled."
    )


@action("/integrations/{integration_id:uuid}/delete", Permission.INTEGRATIONS_WRITE, "Delete", "danger")
async def delete_integration(context: Context, integration_id: UUID) -> Form:
    integration = await rest.get_integration(context.access, integration_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_integration(context.access, integration_id, body.reason)
        return Done("Integration deleted.", "/integrations")

    return Form(f"Delete “{integration.name}” and its credentials? Pending deliveries are skipped.", submit)
