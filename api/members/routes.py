"""Routes for members, invitations, sessions and permission groups."""

from dataclasses import asdict
from datetime import timedelta
from typing import Annotated
from uuid import UUID

from fastapi import Path, Query

from api.dependencies import Access, AppResources, Paging, WorkspaceAdmin
from api.members.schemas import (
    Member,
    MemberGroup,
    MemberLink,
    MemberProjects,
    NewInvitation,
    NewPermissionGroup,
    PermissionGroup,
)
from api.problems import problems
from api.resources import Resources
from api.routers import create_router
from api.schemas import Items, ReasonQuery, ReasonRequest, get_reason
from runlane.alerts.notifications.service import clear_inbox
from runlane.bridge.bus.audit import AuditAction, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, NotFound
from runlane.db.pagination import Page
from runlane.inventory.scopes import Scope, resolve_scope
from runlane.workspaces import members, sessions
from runlane.workspaces.sessions import OpenSession

router = create_router("members")

MemberId = Annotated[UUID, Path(description="The ID of a member or invitation.")]
SessionId = Annotated[UUID, Path(description="The session's ID.")]
Everywhere = Annotated[bool, Query(description="Also end the member's other sessions and unused links.")]
GroupId = Annotated[UUID, Path(description="The permission group's ID.")]


@router.get("/members")
async def list_members(access: WorkspaceAdmin) -> Items[Member]:
    """List members and invitations."""
    return Items[Member].model_validate(
        {"items": await members.list_members(access.conn, access.workspace_id)}
    )


@router.post("/members", status_code=201, responses=problems(NotFound, Conflict))
async def invite_member(access: WorkspaceAdmin, resources: AppResources, body: NewInvitation) -> MemberLink:
    """Create or renew an invitation, valid for seven days. Send the returned link to the invitee."""
    audit = access.audit_context(body.reason)
    project_ids = await _resolve_projects(access, body.projects)
    member = await members.invite_member(
        access.conn, access.workspace_id, body.email, body.group, access.principal, audit, project_ids
    )
    if member.project_ids is not None:  # They may have been a member before.
        await clear_inbox(access.conn, access.workspace_id, names.member_subject(member.id))
    return await _with_link(access, resources, member, members.INVITATION_LIFETIME)


@router.get("/members/{member_id}", responses=problems(NotFound))
async def get_member(access: WorkspaceAdmin, member_id: MemberId) -> Member:
    """Get a member or invitation."""
    return Member.model_validate(await members.get_member(access.conn, access.workspace_id, member_id))


@router.put("/members/{member_id}/group", responses=problems(NotFound, Conflict))
async def set_member_group(access: WorkspaceAdmin, member_id: MemberId, body: MemberGroup) -> Member:
    """Move a member to another permission group.

    The caller must have every permission of both the old and the new group.
    """
    audit = access.audit_context(body.reason)
    row = await members.move_member(
        access.conn, access.workspace_id, member_id, body.group, access.principal, audit
    )
    return Member.model_validate(row)


@router.put("/members/{member_id}/projects", responses=problems(NotFound, Conflict))
async def set_member_projects(access: WorkspaceAdmin, member_id: MemberId, body: MemberProjects) -> Member:
    """Limit a member to the hosts, findings, reports and alerts of some projects, or lift the limit.

    The caller must have every permission of the member's group. Narrowing their access empties their inbox.
    """
    project_ids, audit = await _resolve_projects(access, body.projects), access.audit_context(body.reason)
    before = (await members.get_member(access.conn, access.workspace_id, member_id)).project_ids
    row = await members.limit_member(
        access.conn, access.workspace_id, member_id, project_ids, access.principal, audit
    )
    if project_ids is not None and (before is None or set(before) - set(project_ids)):
        await clear_inbox(access.conn, access.workspace_id, names.member_subject(member_id))
    return Member.model_validate(row)


@router.post("/members/{member_id}/sign-in-link", responses=problems(NotFound, Conflict))
async def create_sign_in_link(
    access: WorkspaceAdmin, resources: AppResources, member_id: MemberId, body: ReasonRequest | None = None
) -> MemberLink:
    """Create a link that signs a member in to the web console, valid for one hour.

    The caller must have every permission that the member has. The session ends with the caller's access, and
    its actions are audited under both names. A member who has a second factor must also enter a code.
    """
    member = await members.get_member(access.conn, access.workspace_id, member_id)
    access.principal.require_grantable(member.permissions)
    if member.status == "expired":
        raise Conflict(
            f"The invitation of '{member.subject}' has expired. Invite them again.", code="member.expired"
        )
    link = await _with_link(access, resources, member, sessions.LINK_LIFETIME)
    entry = AuditEntry(
        AuditAction.MEMBER_SIGN_IN_LINK, access.workspace_id, names.member_subject(member_id), None
    )
    await record_audit(access.conn, access.audit_context(get_reason(body)), entry)
    return link


@router.delete("/members/{member_id}", responses=problems(NotFound, Conflict))
async def remove_member(access: WorkspaceAdmin, member_id: MemberId, reason: ReasonQuery = None) -> Member:
    """Remove a member with their sessions and the credentials that they issued, or cancel an invitation."""
    audit = access.audit_context(reason)
    row = await members.remove_member(access.conn, access.workspace_id, member_id, access.principal, audit)
    return Member.model_validate(row)


@router.get("/sessions")
async def list_sessions(access: WorkspaceAdmin, resources: AppResources, query: Paging) -> Page[OpenSession]:
    """List the members' open console sessions. Sort by `created_at`."""
    idle_timeout = timedelta(minutes=resources.settings.session_idle_minutes)
    return await sessions.list_sessions(access.conn, access.workspace_id, idle_timeout, query.page)


@router.delete("/sessions/{session_id}", responses=problems(NotFound))
async def end_session(
    access: WorkspaceAdmin, session_id: SessionId, reason: ReasonQuery = None, everywhere: Everywhere = False
) -> OpenSession:
    """End a console session. The caller must have every permission that its member has."""
    audit = access.audit_context(reason)
    return await sessions.end_session(
        access.conn, access.workspace_id, session_id, access.principal, audit, everywhere=everywhere
    )


@router.get("/permission-groups")
async def list_permission_groups(access: WorkspaceAdmin) -> Items[PermissionGroup]:
    """List the built-in and custom permission groups."""
    rows = await members.list_groups(access.conn, access.workspace_id)
    return Items[PermissionGroup].model_validate({"items": rows})


@router.put("/permission-groups", responses=problems(Conflict))
async def save_permission_group(access: WorkspaceAdmin, body: NewPermissionGroup) -> PermissionGroup:
    """Create a permission group, or replace its permissions.

    The caller must have all of the group's current permissions and all of its new ones.
    """
    audit = access.audit_context(body.reason)
    row = await members.save_group(
        access.conn, access.workspace_id, body.name, body.permissions, access.principal, audit
    )
    return PermissionGroup.model_validate(row)


@router.delete("/permission-groups/{permission_group_id}", responses=problems(NotFound, Conflict))
async def delete_permission_group(
    access: WorkspaceAdmin, permission_group_id: GroupId, reason: ReasonQuery = None
) -> PermissionGroup:
    """Delete a permission group that has no members or invitations."""
    audit = access.audit_context(reason)
    row = await members.delete_group(
        access.conn, access.workspace_id, permission_group_id, access.principal, audit
    )
    return PermissionGroup.model_validate(row)


async def _resolve_projects(access: Access, projects: list[str] | None) -> list[UUID] | None:
    if projects is None:
        return None
    scope = await resolve_scope(access.conn, access.workspace_id, Scope.model_construct(projects=projects))
    return list(map(UUID, scope.projects))


async def _with_link(
    access: Access, resources: Resources, member: members.MemberDetails, lifetime: timedelta
) -> MemberLink:
    base_url = resources.settings.browser_url
    if resources.settings.oidc_issuer:  # A one-time link would bypass the provider.
        url = f"{base_url}{names.CONSOLE_PATH}/sign-in"
    else:
        url = await sessions.create_link(
            access.conn, member, base_url, resources.pepper, lifetime, access.principal
        )
    return MemberLink.model_validate(asdict(member) | {"url": url})
