"""Routes for notifications, the rules that create them, and mutes, which suppress them temporarily."""

from datetime import timedelta
from typing import Annotated
from uuid import UUID

from fastapi import Path, Query

from api.dependencies import Access, ReadNotifications, WriteNotifications
from api.notifications.schemas import (
    InboxQuery,
    MarkRequest,
    MarkResult,
    Mute,
    NewMute,
    NewNotificationRule,
    NotificationRule,
    UnreadCount,
)
from api.problems import problems
from api.routers import create_router
from api.schemas import Items, ReasonQuery
from runlane.alerts.notifications import model, rules, service
from runlane.alerts.notifications.service import Notification
from runlane.core.errors import Conflict, NotFound
from runlane.db.pagination import Page

router = create_router("notifications")

Inbox = Annotated[InboxQuery, Query()]
RuleId = Annotated[UUID, Path(description="The notification rule's ID.")]
MuteId = Annotated[UUID, Path(description="The mute's ID.")]


@router.get("/notifications", responses=problems(NotFound))
async def list_notifications(access: ReadNotifications, query: Inbox) -> Page[Notification]:
    """List the caller's notifications, newest first.

    A notification that summarizes similar events is updated when another such event occurs. Sort by
    `-updated_at` to list the most recently updated first.
    """
    return await service.list_inbox(
        access.conn,
        access.workspace_id,
        access.principal.inbox,
        query.scope,
        query.page,
        only_unread=query.unread,
        topic=query.topic,
    )


@router.get("/notifications/count")
async def count_unread_notifications(access: ReadNotifications) -> UnreadCount:
    """Count the caller's unread notifications."""
    return UnreadCount(
        unread=await service.count_unread(access.conn, access.workspace_id, access.principal.inbox)
    )


@router.post("/notifications/read")
async def mark_notifications_read(access: ReadNotifications, body: MarkRequest) -> MarkResult:
    """Mark the caller's notifications as read. Idempotent."""
    return await _mark(access, body, is_read=True)


@router.post("/notifications/unread")
async def mark_notifications_unread(access: ReadNotifications, body: MarkRequest) -> MarkResult:
    """Mark the caller's notifications as unread. Idempotent."""
    return await _mark(access, body, is_read=False)


@router.get("/notifications/rules")
async def list_notification_rules(access: ReadNotifications) -> Items[NotificationRule]:
    """List the workspace's notification rules."""
    rows = await rules.list_rules(access.conn, access.workspace_id)
    return Items(items=[await NotificationRule.of(access, row) for row in rows])


@router.put("/notifications/rules", responses=problems(NotFound, Conflict))
async def save_notification_rule(access: WriteNotifications, body: NewNotificationRule) -> NotificationRule:
    """Create a notification rule, or replace the rule with the same name."""
    rule = model.RoutingRule(body.name, body.filter, tuple(body.recipients), body.enabled)
    row = await rules.save_rule(access.conn, access.workspace_id, rule, access.audit_context(body.reason))
    return await NotificationRule.of(access, row)


@router.delete("/notifications/rules/{rule_id}", responses=problems(NotFound))
async def delete_notification_rule(
    access: WriteNotifications, rule_id: RuleId, reason: ReasonQuery = None
) -> NotificationRule:
    """Delete a notification rule.

    A rule named `default` overrides the built-in default rule. Deleting it restores the built-in rule.
    """
    row = await rules.delete_rule(access.conn, access.workspace_id, rule_id, access.audit_context(reason))
    return await NotificationRule.of(access, row)


@router.get("/notifications/mutes")
async def list_mutes(access: ReadNotifications) -> Items[Mute]:
    """List the active mutes."""
    rows = await rules.list_mutes(access.conn, access.workspace_id)
    return Items(items=[await Mute.of(access, row) for row in rows])


@router.post("/notifications/mutes", status_code=201, responses=problems(NotFound, Conflict))
async def create_mute(access: WriteNotifications, body: NewMute) -> Mute:
    """Temporarily suppress the workspace's notifications that match a rule, an event filter or both."""
    mute, audit = model.Mute(body.rule, body.filter), access.audit_context(body.reason)
    row = await rules.create_mute(
        access.conn, access.workspace_id, mute, timedelta(seconds=body.for_s), audit
    )
    return await Mute.of(access, row)


@router.delete("/notifications/mutes/{mute_id}", responses=problems(NotFound))
async def delete_mute(access: WriteNotifications, mute_id: MuteId, reason: ReasonQuery = None) -> Mute:
    """End a mute early."""
    row = await rules.delete_mute(access.conn, access.workspace_id, mute_id, access.audit_context(reason))
    return await Mute.of(access, row)


async def _mark(access: Access, body: MarkRequest, *, is_read: bool) -> MarkResult:
    changed = await service.mark_notifications(
        access.conn, access.workspace_id, access.principal.inbox, body.ids, body.up_to, is_read=is_read
    )
    return MarkResult(changed=changed)
