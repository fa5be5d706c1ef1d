"""Console pages for the workspace's notification rules and mutes."""

from typing import Final
from uuid import UUID

import pydantic

from api.console.components import Column, Lines, Link, Notice, Status, Table, View
from api.console.formatting import humanize, plural, with_query
from api.console.forms import REASON, Done, Field, Form, invalid_fields, scope_fields, validate
from api.console.routing import Context, action, page
from api.console.time_zones import absolute_time
from api.notifications import routes as rest
from api.notifications.schemas import Mute, NewMute, NewNotificationRule, NotificationRule, RuleName
from api.schemas import EventFilterParams, EventFilterResponse, Name, ReasonRequest
from runlane.alerts.notifications import rules
from runlane.alerts.notifications.model import DEFAULT_MIN_SEVERITY, DEFAULT_RULE, NOTIFYING_TYPES
from runlane.bridge.events.filters import describe_type, list_patterns
from runlane.db.crud import require_found
from runlane.workspaces.api_keys import Permission
from runlane_sdk.event_filter import EventFilter

PATH: Final = "/notifications/rules"
_MAX_HOURS: Final = 720


class RuleForm(EventFilterParams, ReasonRequest):
    name: RuleName
    recipients: list[Name] = pydantic.Field(default_factory=list, max_length=100)
    enabled: bool = False


class MuteForm(EventFilterParams, ReasonRequest):
    rule: RuleName | None = None
    hours: int = pydantic.Field(1, ge=1, le=_MAX_HOURS)


def _describe_filter(row: EventFilterResponse) -> str:
    return str(EventFilter(types=row.types, min_severity=row.min_severity, scope=row.scope))


def _describe_mute(mute: Mute) -> Lines:
    return Lines(_describe_filter(mute), f"Only of the rule {mute.rule}" if mute.rule else None)


async def warn_of_mutes(context: Context) -> Notice | None:
    """Say that notifications are being suppressed. The mutes may name hosts, so this only counts them."""
    if context.access.principal.is_limited or not context.can(Permission.NOTIFICATIONS_READ):
        return None
    if not (mutes := await rules.list_mutes(context.access.conn, context.access.workspace_id)):
        return None
    until = absolute_time(max(each.until for each in mutes))
    return Notice(
        Link(f"Some notifications are muted until {until} ({plural(len(mutes), 'mute')}).", PATH), "warn"
    )


@page(PATH, Permission.NOTIFICATIONS_READ, "Rules and mutes")
async def list_rules(context: Context) -> View:
    mutes = (await rest.list_mutes(context.access)).items
    muted = {each.rule for each in mutes}

    def describe(rule: NotificationRule) -> Lines:
        return Lines(rule.name, "Has a mute" if rule.name in muted else None if rule.id else "Built in")

    def list_actions(rule: NotificationRule) -> list[str]:
        deletion = [f"{PATH}/{rule.id}/delete"] if rule.id else []
        return [*deletion, with_query(f"{PATH}/edit", name=rule.name)]

    rule_table = Table(
        (await rest.list_notification_rules(context.access)).items,
        [
            Column("Status", lambda rule: Status("active" if rule.enabled else "disabled"), "s"),
            Column("Rule", describe),
            Column("Events", _describe_filter),
            Column("Recipients", lambda rule: rule.recipients or "Everyone"),
        ],
        title="Rules",
        note="An event notifies the recipients of every rule that it matches.",
        key="name",
        actions=list_actions,
        wrap=True,
    )
    mute_table = Table(
        mutes,
        [
            Column("Events", _describe_mute),
            Column("Until", "until", "m"),
            Column("Muted by", lambda mute: Lines(mute.created_by, mute.reason)),
        ],
        title="Mutes",
        empty="Nothing is muted.",
        actions=lambda mute: [f"/notifications/mutes/{mute.id}/end"],
        wrap=True,
    )
    return View(
        "Rules and mutes", [mute_table, rule_table], actions=["/notifications/mutes/new", f"{PATH}/new"]
    )


async def _load_filter_fields(context: Context, current: EventFilter) -> list[Field]:
    patterns = {*current.types, *NOTIFYING_TYPES, *(list_patterns(name)[0] for name in NOTIFYING_TYPES)}
    labels = {name: humanize(describe_type(name).replace("*", "(all)")) for name in patterns}
    has_scope = current.scope or (await context.load_use()).has_scans
    return [
        Field("min_severity", "Minimum severity", "", default=current.min_severity),
        *(scope_fields(current.scope) if has_scope else ()),
        Field(
            "type",
            "Events",
            "Select none for all.",
            choices=dict(sorted(labels.items(), key=lambda choice: choice[1])),
            default=list(current.types),
        ),
    ]


async def _build_rule_form(context: Context, current: NotificationRule | None) -> Form:
    async def submit(body: RuleForm) -> Done:
        existing = await rules.list_rules(context.access.conn, context.access.workspace_id)
        if current is None and any(each.name == body.name for each in existing):
            raise invalid_fields({"name": "A rule with this name exists. Edit it, or choose another name."})
        values = body.model_dump(include={"name", "recipients", "enabled", "reason"}) | dict(body.filter)
        await rest.save_notification_rule(context.access, validate(NewNotificationRule, values))
        return Done("Rule saved.", PATH)

    events = EventFilter(min_severity=DEFAULT_MIN_SEVERITY)
    if current:
        events = EventFilter(types=current.types, min_severity=current.min_severity, scope=current.scope)
    fields = [
        Field("name", kind="hidden", default=current.name) if current else Field("name"),
        Field(
            "recipients",
            help="Members or API keys, separated by commas. Leave it empty for everyone.",
            default=current and current.recipients,
        ),
        *await _load_filter_fields(context, events),
        Field("enabled", default=current.enabled if current else True),
        REASON,
    ]
    text = f"Change the rule “{current.name}”." if current else "Choose who is notified of which events."
    return Form(text, submit, model=RuleForm, fields=fields, button="Save")


@action(f"{PATH}/new", Permission.NOTIFICATIONS_WRITE, "Add rule", "primary")
async def create_rule(context: Context) -> Form:
    return await _build_rule_form(context, None)


@action(f"{PATH}/edit", Permission.NOTIFICATIONS_WRITE, "Edit")
async def edit_rule(context: Context) -> Form:
    name = context.value("name") or DEFAULT_RULE  # The built-in rule has no ID.
    found = {each.name: each for each in (await rest.list_notification_rules(context.access)).items}
    return await _build_rule_form(context, require_found(found.get(name), "notification_rule", name[:100]))


@action(PATH + "/{rule_id:uuid}/delete", Permission.NOTIFICATIONS_WRITE, "Delete", "danger")
async def delete_rule(context: Context, rule_id: UUID) -> Form:
    found = {each.id: each for each in (await rest.list_notification_rules(context.access)).items}
    rule = require_found(found.get(rule_id), "notification_rule", rule_id)

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_notification_rule(context.access, rule_id, body.reason)
        return Done("Rule deleted.", PATH)

    restored = " The built-in rule then applies again." if rule.name == DEFAULT_RULE else ""
    return Form(f"Delete the rule “{rule.name}” and its mutes?{restored}", submit)


@action("/notifications/mutes/new", Permission.NOTIFICATIONS_WRITE, "Mute", "secondary")
async def create_mute(context: Context) -> Form:
    async def submit(body: MuteForm) -> Done:
        if not (body.rule or body.filter):
            raise invalid_fields({"rule": "Choose what to mute: a rule, a severity or some events."})
        values = {"rule": body.rule, "for_s": body.hours * 3600, "reason": body.reason, **dict(body.filter)}
        mute = await rest.create_mute(context.access, validate(NewMute, values))
        return Done(f"Muted until {absolute_time(mute.until)}.", PATH)

    names = [each.name for each in await rules.list_rules(context.access.conn, context.access.workspace_id)]
    fields = [
        Field("hours"),
        Field("rule", choices={name: name for name in names}),
        *await _load_filter_fields(context, EventFilter()),
        REASON,
    ]
    text = (
        "Nobody in the workspace gets the notifications that match all of these conditions, also not later. "
        "Requests to a person, such as for approval, are muted only if you select their own event."
    )
    return Form(text, submit, model=MuteForm, fields=fields)


@action("/notifications/mutes/{mute_id:uuid}/end", Permission.NOTIFICATIONS_WRITE, "End mute")
async def end_mute(context: Context, mute_id: UUID) -> Form:
    found = {each.id: each for each in (await rest.list_mutes(context.access)).items}
    require_found(found.get(mute_id), "notification_mute", mute_id)

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_mute(context.access, mute_id, body.reason)
        return Done("Mute ended.", PATH)

    return Form("End this mute? The notifications that it has suppressed are not sent afterwards.", submit)
