"""Routes for notifications, their rules and mutes."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Annotated, cast
from uuid import UUID

from fastapi import APIRouter, Path, Query

from api.dependencies import Access, ReadNotifications, WriteNotifications
from api.notifications.schemas import (
    InboxQuery,
    MarkRequest,
    MarkResult,
    Mute,
    MuteList,
    NewMute,
    NewNotificationRule,
    Notification,
    NotificationRule,
    NotificationRuleList,
    UnreadCount,
)
from api.problems import problems
from api.schemas import PageOf, ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.notifications import model as notification_model
from runlane.notifications import rules
from runlane.notifications import service as notification_service

router = APIRouter(tags=["notifications"])

Inbox = Annotated[InboxQuery, Query()]
RuleId = Annotated[UUID, Path(description="id of a rule")]
MuteId = Annotated[UUID, Path(description="id of a mute")]


@router.get("/notifications")
async def list_notifications(access: ReadNotifications, query: Inbox) -> PageOf[Notification]:
    """Lists the caller's notifications, the newest first; by `-updated_at`, a digest moves as it grows."""
    whose = (access.workspace_id, access.principal.name)
    page = await notification_service.list_inbox(access.conn, *whose, query.page, only_unread=query.unread)
    return PageOf[Notification](items=[_shown(row) for row in page.items], next=page.next)


@router.get("/notifications/count")
async def count_unread_notifications(access: ReadNotifications) -> UnreadCount:
    """Says how many of the caller's notifications are unread."""
    unread = await notification_service.count_unread(access.conn, access.workspace_id, access.principal.name)
    return UnreadCount(unread=unread)


@router.post("/notifications/read")
async def mark_notifications_read(access: ReadNotifications, body: MarkRequest) -> MarkResult:
    """Marks notifications of the caller as read. Repeated, it changes nothing."""
    return await _mark(access, body, is_read=True)


@router.post("/notifications/unread")
async def mark_notifications_unread(access: ReadNotifications, body: MarkRequest) -> MarkResult:
    """Marks notifications of the caller as unread. Repeated, it changes nothing."""
    return await _mark(access, body, is_read=False)


@router.get("/notifications/rules")
async def list_notification_rules(access: ReadNotifications) -> NotificationRuleList:
    """Lists the rules of the workspace."""
    found = await rules.list_rules(access.conn, access.workspace_id)
    return NotificationRuleList.model_validate({"items": found})


@router.put("/notifications/rules", responses=problems(NotFound, Conflict))
async def save_notification_rule(access: WriteNotifications, body: NewNotificationRule) -> NotificationRule:
    """Makes a rule, or replaces the one of that name."""
    wanted = rules.NewRule(
        access.workspace_id, body.name, body.types, body.severity, body.target_id, body.group,
        body.recipients, body.enabled,
    )  # fmt: skip
    row = await rules.save_rule(access.conn, wanted, access.act(body.reason))
    return NotificationRule.model_validate(row)


@router.delete("/notifications/rules/{rule_id}", responses=problems(NotFound))
async def delete_notification_rule(
    access: WriteNotifications, rule_id: RuleId, reason: ReasonQuery = None
) -> NotificationRule:
    """Removes a rule; without one called `default`, the workspace has the default rule again."""
    audit = access.act(reason)
    row = await rules.delete_rule(access.conn, access.workspace_id, rule_id, audit)
    return NotificationRule.model_validate(row)


@router.get("/notifications/mutes")
async def list_mutes(access: ReadNotifications) -> MuteList:
    """Lists what is muted now."""
    found = await rules.list_mutes(access.conn, access.workspace_id)
    return MuteList.model_validate({"items": found})


@router.post("/notifications/mutes", status_code=201, responses=problems(NotFound, Conflict))
async def create_mute(access: WriteNotifications, body: NewMute) -> Mute:
    """Mutes a rule, a type of events or a target for everybody in the workspace, for a while."""
    about = notification_model.MuteScope(body.rule, body.type, body.target_id)
    wanted = rules.NewMute(access.workspace_id, about, timedelta(seconds=body.for_s))
    row = await rules.create_mute(access.conn, wanted, access.act(body.reason))
    return Mute.model_validate(row)


@router.delete("/notifications/mutes/{mute_id}", responses=problems(NotFound))
async def delete_mute(access: WriteNotifications, mute_id: MuteId, reason: ReasonQuery = None) -> Mute:
    """Ends a mute before its time."""
    audit = access.act(reason)
    row = await rules.delete_mute(access.conn, access.workspace_id, mute_id, audit)
    return Mute.model_validate(row)


async def _mark(access: Access, body: MarkRequest, *, is_read: bool) -> MarkResult:
    whose = (access.workspace_id, access.principal.name)
    changed = await notification_service.mark(access.conn, whose, body.ids, body.up_to, is_read=is_read)
    return MarkResult(changed=changed)


def _shown(row: Mapping[str, object]) -> Notification:
    data = cast("Mapping[str, object]", row["data"])  # jsonb of a payload
    text = notification_model.format_text(str(row["type"]), int(str(row["events"])), data)
    return Notification.model_validate({**row, "text": text})
