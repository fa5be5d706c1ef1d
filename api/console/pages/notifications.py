"""Console pages for the signed-in user's notifications."""

import re
from functools import partial
from typing import Final

import pydantic

from api.console.components import Column, Filters, Lines, Link, Pager, Severity, Status, Table, View
from api.console.formatting import humanize, plural
from api.console.forms import IDS, Field, Form, get_selection
from api.console.pages.lanes import warn_if_behind
from api.console.pages.notification_rules import warn_of_mutes
from api.console.routing import Context, action, page
from api.notifications import routes as rest
from api.notifications.schemas import InboxQuery, MarkRequest
from api.schemas import RequestModel, ScopeParams
from runlane.alerts.messages.model import EventSummary, get_event_path, get_subject_path
from runlane.alerts.notifications import rules
from runlane.alerts.notifications.model import NOTIFYING_TYPES, REQUEST_TYPES, TOPIC_PREFIXES, Preferences
from runlane.alerts.notifications.service import Notification
from runlane.bridge import events
from runlane.bridge.events.filters import describe_type, list_patterns
from runlane.workspaces.api_keys import Permission
from runlane_sdk.event_filter import MinSeverity, TypePattern

_TABS: Final = (
    Link("All", "/notifications"),
    Link("Workflows", "/notifications?topic=workflows"),
    Link("Attack surface", "/notifications?topic=scans"),
)


class PreferencesForm(RequestModel):
    min_severity: MinSeverity
    muted_types: list[TypePattern] = pydantic.Field(default_factory=list, max_length=50)


def _link(context: Context, row: Notification) -> Lines:
    workspace_id, projects = context.access.workspace_id, context.access.principal.project_ids or ()
    event = EventSummary(workspace_id, row.type, row.subject, row.data, row.events, projects=projects)
    text = re.sub(f"^{row.severity.capitalize()}[:,] (.)", lambda start: start[1].upper(), row.text)
    link = Link(text, get_event_path(event))
    entries = [Link(each["title"], get_subject_path(each["subject"])) for each in row.entries]
    unlisted = [Link(row.unlisted, link.path)] if row.unlisted else []
    return Lines(link, entries + unlisted if row.events > 1 else None)


@page("/notifications", Permission.NOTIFICATIONS_READ, "Notifications")
async def list_notifications(context: Context) -> View:
    query = context.query(InboxQuery)
    found = await rest.list_notifications(context.access, query)
    columns = [
        Column("Severity", lambda row: Severity(row.severity), "xs"),
        Column("Notification", partial(_link, context)),
        Column("Status", lambda row: Status("read" if row.read_at else "unread"), "s"),
        Column("Time", "occurred_at", "s"),
    ]
    use = await context.load_use()
    has_hosts = use.has_scans and query.topic != "workflows"
    news = "New findings and failures" if has_hosts else "Failures and requests for approval"
    empty = f"No notifications yet. {news} appear here as they happen."
    table = Table(found.items, columns, empty=empty, bulk=["/notifications/read"])
    newest = max((row.id for row in found.items), default=None)
    actions = (
        [f"/notifications/read-all?up_to={newest}"] if newest and not (query.scope or query.topic) else []
    )
    return View(
        "Notifications",
        [
            await warn_of_mutes(context),
            await warn_if_behind(context, events.Lane.NOTIFICATIONS),
            Filters(InboxQuery, ["unread", *(ScopeParams.model_fields if has_hosts else ())]),
            table,
            Pager(found.next),
        ],
        actions=["/notifications/rules", "/notifications/preferences", *actions],
        tabs=_TABS if use.has_both else (),
    )


@action("/notifications/read", Permission.NOTIFICATIONS_READ, "Mark as read")
async def mark_read(context: Context) -> Form:
    text = f"Mark {plural(len(get_selection(context.values)), 'notification')} as read?"
    return Form(
        text,
        partial(rest.mark_notifications_read, context.access),
        "Marked as read.",
        model=MarkRequest,
        fields=[IDS],
    )


@action("/notifications/read-all", Permission.NOTIFICATIONS_READ, "Mark all as read")
async def mark_all_read(context: Context) -> Form:
    text = "This applies to the notifications on this page and all older ones."
    fields = [Field("all", kind="hidden", default="true"), Field("up_to", kind="hidden")]
    return Form(
        text,
        partial(rest.mark_notifications_read, context.access),
        "Marked as read.",
        model=MarkRequest,
        fields=fields,
    )


@action("/notifications/preferences", Permission.NOTIFICATIONS_READ, "Set preferences")
async def set_preferences(context: Context) -> Form:
    member = (context.access.conn, context.access.workspace_id, context.session.member_id)
    current = await rules.get_preferences(*member)

    async def submit(body: PreferencesForm) -> None:
        await rules.save_preferences(
            *member, Preferences(events.Severity(body.min_severity), tuple(body.muted_types))
        )

    use = await context.load_use()
    unused = TOPIC_PREFIXES["scans"] if use.has_workflows and not use.has_scans else ()
    used = (name for name in NOTIFYING_TYPES if not name.startswith(unused))
    offered = {name if name in REQUEST_TYPES else list_patterns(name)[0] for name in used}
    patterns = sorted({*offered, *current.muted_types}, key=describe_type)
    choices = {pattern: humanize(describe_type(pattern).removesuffix(" *")) for pattern in patterns}
    fields = [
        Field("min_severity", "Minimum severity", default=current.min_severity),
        Field("muted_types", "Do not notify me about", choices=choices, default=list(current.muted_types)),
    ]
    text = "Filter the notifications that the workspace's rules send to you. Others are not affected."
    return Form(text, submit, "Preferences saved.", model=PreferencesForm, fields=fields)
