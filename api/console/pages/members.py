"""Console pages for workspace members, invitations, sessions and permission groups."""

from dataclasses import replace
from functools import partial
from typing import Final
from uuid import UUID

import pydantic

from api.console.components import STATUS, Column, Lines, Link, Notice, Pager, Table, Text, View
from api.console.forms import REASON, Done, Field, Form
from api.console.pages.keys import format_permissions, permissions_field
from api.console.routing import Context, Reauthentication, action, page
from api.dependencies import PageQuery
from api.members import routes as rest
from api.members.schemas import (
    MemberGroup,
    MemberLink,
    MemberProjects,
    NewInvitation,
    NewPermissionGroup,
    ProjectNames,
    ShortName,
)
from api.schemas import ReasonRequest
from runlane.db.pagination import MAX_LIMIT, PageRequest
from runlane.inventory.projects.service import list_projects
from runlane.workspaces import api_keys, members, passwords, second_factors, sessions
from runlane.workspaces.api_keys import Permission
from runlane.workspaces.issuers import MEMBER_QUOTA
from runlane.workspaces.members import MemberDetails, PermissionGroupRow

SESSION_COLUMNS: Final = (
    Column("Member", "member"),
    Column("Link issued by", "issued_by"),
    Column("Signed in", "created_at", "s"),
    Column("Last active", "active_at", "s"),
)
_DEMOTION: Final = (
    "An administrator who loses permissions also loses the links and the broader API keys that they issued, "
    "and passwords that were set with those links stop working."
)


class GroupPermissionsForm(ReasonRequest):
    permissions: list[ShortName] = pydantic.Field(min_length=1, max_length=100)


class ProjectLimitForm(ReasonRequest):
    is_limited: bool = False
    projects: ProjectNames = pydantic.Field(default_factory=list)


class SessionEndForm(ReasonRequest):
    everywhere: bool = False


class SecondFactorPolicyForm(ReasonRequest):
    is_required: bool = False


def _describe_member(member: MemberDetails) -> Lines:
    return Lines(member.subject, f"Invited by {', '.join(member.invited_by)}" if member.invited_by else None)


@page("/members", Permission.WORKSPACE_ADMIN, "Members")
async def list_members(context: Context) -> View:
    conn, workspace_id = context.access.conn, context.access.workspace_id

    def member_actions(member: MemberDetails) -> list[str]:
        needs_link = member.status != "expired" and not context.resources.settings.oidc_issuer
        can_reset = member.has_second_factor and member.id != context.session.member_id
        offered = {
            "group": True,
            "projects": True,
            "link": needs_link,
            "reset-second-factor": can_reset,
            "remove": True,
        }
        verbs = [verb for verb, is_offered in offered.items() if is_offered]
        return [f"/members/{member.id}/{verb}" for verb in verbs if _can_manage(context, member.permissions)]

    def group_actions(group: PermissionGroupRow) -> list[str]:
        is_editable = not group.is_built_in and _can_manage(context, group.permissions)
        return [f"/members/groups/{group.id}/{verb}" for verb in ("edit", "delete") if is_editable]

    member_columns = [
        Column("Name", _describe_member),
        Column("Group", "group", "xs"),
        Column("Projects", lambda member: "All" if member.projects is None else member.projects or "None"),
        replace(STATUS, size="xs"),
        Column("2FA", "has_second_factor", "xxs"),
        Column("Last sign-in", lambda member: member.signed_in_at or "Never", "xs"),
    ]
    group_columns = [
        Column("Name", "name", "m"),
        Column("Permissions", lambda group: format_permissions(group.permissions)),
    ]
    groups = await members.list_groups(conn, workspace_id)
    found = await rest.list_sessions(context.access, context.resources, context.query(PageQuery))
    blocks = [
        Table(await members.list_members(conn, workspace_id), member_columns, actions=member_actions),
        Table(groups, group_columns, title="Permission groups", actions=group_actions, wrap=True),
        Table(
            found.items,
            SESSION_COLUMNS,
            title="Sessions",
            actions=lambda row: [f"/members/sessions/{row.id}/end"],
        ),
        Pager(found.next),
    ]
    return View(
        "Members",
        blocks,
        badges=["2FA is required" if context.session.requires_second_factor else "2FA is optional"],
        actions=["/members/second-factor", "/members/groups/new", "/members/invite"],
    )


@action(
    "/members/second-factor", Permission.WORKSPACE_ADMIN, "2FA policy", reauthentication=Reauthentication.FULL
)
async def set_second_factor_policy(context: Context) -> Form:
    access, session = context.access, context.session

    async def submit(body: SecondFactorPolicyForm) -> None:
        audit = access.audit_context(body.reason)
        await second_factors.set_required(access.conn, access.workspace_id, body.is_required, session, audit)

    text = "If a second factor is required, members can do nothing else until they have added one."
    fields = [Field("is_required", "Require a second factor", default=session.requires_second_factor), REASON]
    return Form(text, submit, "Policy saved.", model=SecondFactorPolicyForm, fields=fields, button="Save")


@action("/members/sessions/{session_id:uuid}/end", Permission.WORKSPACE_ADMIN, "End", "danger")
async def end_session(context: Context, session_id: UUID) -> Form:
    session = await sessions.get_session(context.access.conn, context.access.workspace_id, session_id)
    return Form(
        f"End this session of {session.member}?",
        lambda body: rest.end_session(context.access, session_id, body.reason, body.everywhere),
        "Session ended.",
        model=SessionEndForm,
        fields=[Field("everywhere", "Also end their other sessions and unused links"), REASON],
    )


@action("/members/invite", Permission.WORKSPACE_ADMIN, "Invite member", "primary")
async def invite_member(context: Context) -> Form:
    async def submit(body: NewInvitation) -> View:
        return _show_link(
            "Invitation created", await rest.invite_member(context.access, context.resources, body)
        )

    fields = [
        Field("email", kind="email"),
        await _group_field(context, "viewers"),
        *await _project_fields(context),
        REASON,
    ]
    text = "You get a link to pass on. The invitation expires in seven days; invite again to renew it."
    return Form(text, submit, model=NewInvitation, fields=fields)


@action("/members/{member_id:uuid}/group", Permission.WORKSPACE_ADMIN, "Move")
async def move_member(context: Context, member_id: UUID) -> Form:
    member = await rest.get_member(context.access, member_id)
    return Form(
        f"Move {member.name} to another permission group. This also applies to open sessions. {_DEMOTION}",
        partial(rest.set_member_group, context.access, member_id),
        "Group changed.",
        model=MemberGroup,
        fields=[await _group_field(context, member.group), REASON],
    )


@action("/members/{member_id:uuid}/projects", Permission.WORKSPACE_ADMIN, "Limit")
async def limit_member(context: Context, member_id: UUID) -> Form:
    member = await members.get_member(context.access.conn, context.access.workspace_id, member_id)

    async def submit(body: ProjectLimitForm) -> None:
        projects = body.projects if body.is_limited or body.projects else None
        await rest.set_member_projects(
            context.access, member_id, MemberProjects(projects=projects, reason=body.reason)
        )

    text = (
        f"If {member.subject} is limited, they get only their projects' hosts, findings, reports and alerts, "
        f"and cannot administer anything. Clear all boxes to lift the limit. {_DEMOTION}"
    )
    is_limited = Field(
        "is_limited", "Limit to projects, even if none is selected", default=member.projects is not None
    )
    fields = [is_limited, *await _project_fields(context, member.project_ids), REASON]
    return Form(text, submit, "Limit saved.", model=ProjectLimitForm, fields=fields, button="Save")


@action("/members/{member_id:uuid}/link", Permission.WORKSPACE_ADMIN, "New link")
async def create_link(context: Context, member_id: UUID) -> Form:
    member = await rest.get_member(context.access, member_id)

    async def submit(body: ReasonRequest) -> View:
        link = await rest.create_sign_in_link(context.access, context.resources, member_id, body)
        return _show_link("Sign-in link created", link)

    holder = "the link and their second factor" if member.has_second_factor else "the link"
    return Form(
        f"Anyone with {holder} can sign in as {member.name} and set their password, once and within an hour.",
        submit,
    )


@action(
    "/members/{member_id:uuid}/reset-second-factor",
    Permission.WORKSPACE_ADMIN,
    "Reset 2FA",
    "danger",
    reauthentication=Reauthentication.FULL,
)
async def reset_second_factor(context: Context, member_id: UUID) -> Form:
    access = context.access
    member = await members.get_member(access.conn, access.workspace_id, member_id)
    return Form(
        f"Remove the second factor and recovery codes of {member.subject}, and sign them out? "
        "First make sure, in person or by a call, that the request comes from them.",
        lambda body: second_factors.reset(
            access.conn, member, context.session, access.audit_context(body.reason)
        ),
        f"Reset the second factor of {member.subject}.",
    )


@action("/members/{member_id:uuid}/remove", Permission.WORKSPACE_ADMIN, "Remove", "danger")
async def remove_member(context: Context, member_id: UUID) -> Form:
    member = await rest.get_member(context.access, member_id)
    text = f"Remove {member.name}? Their sessions end, as do the invitations and sessions that they issued."
    if member_id in context.session.issuers:
        text += " That includes your session. You will need a new sign-in link."
    if affected := await passwords.list_issued(context.access.conn, context.access.workspace_id, member_id):
        text += f" These members set a password with their links and need a new link: {', '.join(affected)}."
    keys = await api_keys.list_keys(context.access.conn, context.access.workspace_id)
    if issued := ", ".join(f"“{key.name}”" for key in keys if member.name in key.issued_by):
        text += f" These API keys and their scan workers are revoked: {issued}."
    return Form(
        text if member.status == "active" else f"Cancel the invitation of {member.name}?",
        lambda body: rest.remove_member(context.access, member_id, body.reason),
        f"Removed {member.name}.",
    )


@action("/members/groups/new", Permission.WORKSPACE_ADMIN, "Create group")
async def create_group(context: Context) -> Form:
    access = context.access

    async def submit(body: NewPermissionGroup) -> Done:
        # The member lock is always taken before the group lock.
        await MEMBER_QUOTA.lock(access.conn, access.workspace_id)
        await members.GROUP_QUOTA.reserve_name(access.conn, access.workspace_id, body.name)
        await rest.save_permission_group(access, body)
        return Done("Group created.")

    fields = [Field("name"), permissions_field(context), REASON]
    return Form(
        "You can grant the permissions that you have.", submit, model=NewPermissionGroup, fields=fields
    )


@action("/members/groups/{permission_group_id:uuid}/edit", Permission.WORKSPACE_ADMIN, "Edit")
async def edit_group(context: Context, permission_group_id: UUID) -> Form:
    group = await members.get_group(context.access.conn, context.access.workspace_id, permission_group_id)

    async def submit(body: GroupPermissionsForm) -> None:
        changed = NewPermissionGroup(name=group.name, permissions=body.permissions, reason=body.reason)
        await rest.save_permission_group(context.access, changed)

    text = f"Changes apply immediately to all members of “{group.name}”. {_DEMOTION}"
    fields = [permissions_field(context, group.permissions), REASON]
    return Form(text, submit, "Group saved.", model=GroupPermissionsForm, fields=fields)


@action("/members/groups/{permission_group_id:uuid}/delete", Permission.WORKSPACE_ADMIN, "Delete", "danger")
async def delete_group(context: Context, permission_group_id: UUID) -> Form:
    group = await members.get_group(context.access.conn, context.access.workspace_id, permission_group_id)
    return Form(
        f"Delete the permission group “{group.name}”?",
        lambda body: rest.delete_permission_group(context.access, group.id, body.reason),
        "Group deleted.",
    )


def _can_manage(context: Context, permissions: list[str]) -> bool:
    return set(permissions).issubset(context.access.principal.grantable_permissions)


async def _group_field(context: Context, default: str | None) -> Field:
    groups = await members.list_groups(context.access.conn, context.access.workspace_id)
    choices = {group.name: group.name for group in groups if _can_manage(context, group.permissions)}
    return Field("group", "Permission group", "", choices=choices, default=default)


async def _project_fields(context: Context, selected: list[UUID] | None = None) -> list[Field]:
    page = await list_projects(
        context.access.conn, context.access.workspace_id, PageRequest(MAX_LIMIT, sort="name")
    )
    choices, default = {str(each.id): each.name for each in page.items}, list(map(str, selected or ()))
    return [Field("projects", "Only these projects", "", choices=choices, default=default)] if choices else []


def _show_link(title: str, link: MemberLink) -> View:
    notice = Notice(f"Copy this link now and send it to {link.name}. It is not emailed.", "warn")
    return View(title, [notice, Text("Link", link.url), Notice(Link("Back to members", "/members"))])
