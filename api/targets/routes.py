"""Routes for targets and target groups."""

from typing import Annotated, Final
from uuid import UUID

from fastapi import Path, Query, Response

from api.dependencies import Paging, ReadTargets, WriteTargets
from api.etags import IfMatch, parse_if_match, with_etag
from api.problems import problems
from api.request_events import emits, has_changed, response_fields
from api.routers import create_router
from api.schemas import PageOf, ReasonQuery
from api.targets.schemas import (
    Group,
    GroupChanged,
    GroupDetail,
    GroupMembers,
    GroupPatch,
    MoveTargetRequest,
    NewGroup,
    NewTarget,
    Target,
    TargetImport,
    TargetQuery,
    TargetsImported,
    UpdateTagsRequest,
    UpdateTagsResult,
)
from runlane.bridge.events import EVENT_CATALOG
from runlane.core import names
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.inventory.targets import groups, service
from runlane.inventory.targets.service import ImportRequest, TagUpdate
from runlane.registry.jobs import target_moves

router = create_router("targets")

TargetId = Annotated[UUID, Path(description="The target's ID.")]


@router.get("/targets", responses=problems(NotFound))
async def list_targets(access: ReadTargets, query: Annotated[TargetQuery, Query()]) -> PageOf[Target]:
    """List targets, sorted by `created_at` or `value`."""
    page = await service.list_targets(access.conn, access.workspace_id, query.filters, query.page)
    return PageOf[Target].model_validate(page)


@router.post("/targets", status_code=201, responses=problems(NotFound, Conflict))
async def create_target(access: WriteTargets, body: NewTarget) -> Target:
    """Add a domain, IP address or CIDR as a scan target.

    A non-public address must be in a range that the workspace allows. If `network` names an internal network,
    the target must be either a host name, or an address in that network's ranges.
    """
    row = await service.create_target(
        access.conn, access.workspace_id, body.value, body.network, access.actor
    )
    return Target.model_validate(row)


@router.post("/targets/import", responses=problems(NotFound))
async def import_targets(access: WriteTargets, body: TargetImport) -> TargetsImported:
    """Import a file of up to 10,000 targets. Idempotent.

    If any line is invalid, nothing is imported and `errors` lists every invalid line.
    """
    request = ImportRequest(body.text, body.format, body.network)
    result = await service.import_targets(access.conn, access.workspace_id, request, access.actor)
    return TargetsImported.model_validate(result)


@router.post("/targets/tags", responses=problems(NotFound))
async def update_target_tags(access: WriteTargets, body: UpdateTagsRequest) -> UpdateTagsResult:
    """Add and remove tags on the targets selected by `targets`, `groups` or `tags`. Idempotent."""
    request = TagUpdate(body.targets, body.groups, body.tags, body.add, body.remove)
    changed = await service.update_tags(
        access.conn, access.workspace_id, request, access.audit_context(body.reason)
    )
    return UpdateTagsResult(changed=changed)


@router.get("/targets/{target_id}", responses=problems(NotFound))
async def get_target(access: ReadTargets, target_id: TargetId) -> Target:
    """Get a target."""
    return Target.model_validate(await service.get_target(access.conn, access.workspace_id, target_id))


@router.delete("/targets/{target_id}", responses=problems(NotFound, Conflict))
async def delete_target(access: WriteTargets, target_id: TargetId) -> Target:
    """Delete a target, and remove its scan results from lists and reports.

    This fails while the target is being scanned.
    """
    row = await service.delete_target(access.conn, access.workspace_id, target_id, access.actor)
    return Target.model_validate(row)


@router.post("/targets/{target_id}/network", responses=problems(NotFound, Conflict))
async def move_target(access: WriteTargets, target_id: TargetId, body: MoveTargetRequest) -> Target:
    """Move a target into an internal network or out of one. Idempotent.

    The target's pending jobs are requeued for the scan workers that serve its new location.
    """
    conn, audit = access.conn, access.audit_context(body.reason)
    return Target.model_validate(
        await target_moves.move_target(conn, access.workspace_id, target_id, body.network, audit)
    )


GROUP_METADATA: Final = response_fields("name", "members", "targets", "changed")
"""The response fields that group events carry as metadata."""

GroupId = Annotated[UUID, Path(description="The target group's ID.")]


@router.get("/target-groups")
async def list_target_groups(access: ReadTargets, query: Paging) -> PageOf[Group]:
    """List target groups, sorted by `created_at` or `name`."""
    page = await groups.list_groups(access.conn, access.workspace_id, query.page)
    return PageOf[Group].model_validate(page)


@router.post("/target-groups", status_code=201, responses=problems(Conflict))
@emits(EVENT_CATALOG.asset_group.created, names.group_subject, metadata=GROUP_METADATA)
async def create_target_group(access: WriteTargets, body: NewGroup, response: Response) -> GroupDetail:
    """Create a target group. A target joins it automatically if the target has all of the group's `tags`."""
    conn, creator = access.conn, access.principal.name
    group = await groups.create_group(conn, access.workspace_id, body.name, body.tags, creator)
    return with_etag(response, GroupDetail.model_validate(group))


@router.get("/target-groups/{group_id}", responses=problems(NotFound))
async def get_target_group(access: ReadTargets, group_id: GroupId, response: Response) -> GroupDetail:
    """Get a target group with its member counts."""
    group = await groups.get_group(access.conn, access.workspace_id, group_id)
    return with_etag(response, GroupDetail.model_validate(group))


@router.patch(
    "/target-groups/{group_id}", responses=problems(NotFound, Conflict, Stale, PreconditionRequired)
)
@emits(EVENT_CATALOG.asset_group.updated, names.group_subject, metadata=GROUP_METADATA)
async def update_target_group(
    access: WriteTargets, group_id: GroupId, body: GroupPatch, response: Response, if_match: IfMatch = None
) -> GroupDetail:
    """Rename a target group or replace its tags. Send its `ETag` in `If-Match`."""
    changes = groups.GroupUpdate(parse_if_match(if_match), body.name, body.tags)
    group = await groups.update_group(access.conn, access.workspace_id, group_id, changes)
    return with_etag(response, GroupDetail.model_validate(group))


@router.delete("/target-groups/{group_id}", responses=problems(NotFound, Conflict))
@emits(EVENT_CATALOG.asset_group.deleted, names.group_subject, metadata=GROUP_METADATA)
async def delete_target_group(
    access: WriteTargets, group_id: GroupId, reason: ReasonQuery = None
) -> GroupDetail:
    """Delete a target group, keeping its targets.

    This fails if a schedule, blackout window, notification rule or project uses the group.
    """
    group = await groups.delete_group(access.conn, access.workspace_id, group_id)
    return GroupDetail.model_validate(group)


@router.get("/target-groups/{group_id}/targets", responses=problems(NotFound))
async def list_target_group_targets(access: ReadTargets, group_id: GroupId, query: Paging) -> PageOf[Target]:
    """List a group's current targets, sorted by `value` or `created_at`."""
    await groups.get_group(access.conn, access.workspace_id, group_id)
    page = await groups.list_group_targets(access.conn, access.workspace_id, group_id, query.page)
    return PageOf[Target].model_validate(page)


@router.post("/target-groups/{group_id}/members", responses=problems(NotFound))
@emits(EVENT_CATALOG.asset_group.updated, names.group_subject, metadata=GROUP_METADATA, when=has_changed)
async def add_target_group_members(
    access: WriteTargets, group_id: GroupId, body: GroupMembers
) -> GroupChanged:
    """Add targets to a target group. If any of them does not exist, none is added. Idempotent."""
    members = groups.MemberSelection(body.targets, body.values, body.tags)
    group = await groups.add_members(access.conn, access.workspace_id, group_id, members)
    return GroupChanged.model_validate(group)


# A POST, because up to 10,000 members need a request body, which DELETE does not define.
@router.post("/target-groups/{group_id}/members/remove", responses=problems(NotFound))
@emits(EVENT_CATALOG.asset_group.updated, names.group_subject, metadata=GROUP_METADATA, when=has_changed)
async def remove_target_group_members(
    access: WriteTargets, group_id: GroupId, body: GroupMembers
) -> GroupChanged:
    """Remove targets from a target group. Targets that are not in the group are ignored."""
    members = groups.MemberSelection(body.targets, body.values, body.tags)
    group = await groups.remove_members(access.conn, access.workspace_id, group_id, members)
    return GroupChanged.model_validate(group)
