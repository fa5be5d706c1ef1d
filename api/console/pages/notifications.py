"""The member's notifications."""

from functools import partial

from api.console.components import Column, Filters, Link, Pager, Severity, Status, Table, View
from api.console.formatting import plural, sentence
from api.console.forms import IDS, Field, Form, get_selection
from api.console.pages.audit import subject_link
from api.console.routing import Context, action, page
from api.notifications import routes as rest
from api.notifications.schemas import InboxQuery, MarkRequest, Notification
from runlane.workspaces.api_keys import Scope


def _link(notification: Notification) -> Link:
    text = sentence(notification.text)
    if notification.events > 1 and notification.run_id:
        return Link(text, f"/runs/{notification.run_id}")
    return Link(text, subject_link(notification.subject).path)


@page("/notifications", Scope.NOTIFICATIONS_READ, "Notifications")
async def list_notifications(context: Context) -> View:
    found = await rest.list_notifications(context.access, context.query(InboxQuery))
    columns = [
        Column("Severity", lambda row: Severity(row.severity), "xs"),
        Column("Notification", _link),
        Column("Status", lambda row: Status("read" if row.read_at else "unread"), "s"),
        Column("Time", "occurred_at", "s"),
    ]
    empty = "No notifications yet. New findings and failures appear here as they happen."
    table = Table(found.items, columns, empty=empty, bulk=["/notifications/read"])
    actions = [f"/notifications/read-all?up_to={max(row.id for row in found.items)}"] if found.items else []
    return View("Notifications", [Filters(InboxQuery, ["unread"]), table, Pager(found.next)], actions=actions)


@action("/notifications/read", Scope.NOTIFICATIONS_READ, "Mark as read")
async def mark_read(context: Context) -> Form:
    text = f"Mark {plural(len(get_selection(context.values)), 'notification')} as read?"
    return Form(
        text,
        partial(rest.mark_notifications_read, context.access),
        "Marked as read.",
        model=MarkRequest,
        fields=[IDS],
    )


@action("/notifications/read-all", Scope.NOTIFICATIONS_READ, "Mark all as read")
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
