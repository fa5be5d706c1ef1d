"""Routes for targets and target groups."""

from typing import Annotated, Final
from uuid import UUID

from fastapi import APIRouter, Path, Query, Response

from api.dependencies import Paging, ReadTargets, WriteTargets
from api.etags import IfMatch, etag, version_in
from api.problems import problems
from api.request_events import emits, has_changed, response_fields
from api.schemas import (
    PageOf,
    ReasonQuery,
)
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
from runlane.core import names
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.events import EVENT_CATALOG
from runlane.registry.targets import groups
from runlane.registry.targets import service as target_service
from runlane.registry.targets.service import ImportRequest, TagUpdate, TargetFilter, add_target

router = APIRouter(tags=["targets"])

TargetId = Annotated[UUID, Path(description="id of a target")]


@router.get("/targets", responses=problems(NotFound))
async def list_targets(access: ReadTargets, query: Annotated[TargetQuery, Query()]) -> PageOf[Target]:
    """Lists targets; sorts by `created_at` or `value`."""
    wanted = TargetFilter(query.value, query.tag, query.network)
    page = await target_service.list_targets(access.conn, access.workspace_id, wanted, query.page)
    return PageOf[Target].model_validate(page, from_attributes=True)


@router.post("/targets", status_code=201, responses=problems(NotFound, Conflict))
async def create_target(access: WriteTargets, body: NewTarget) -> Target:
    """Adds a target. Addresses that are not public must be in a network that the workspace allows.

    In an internal network (`network`) it may be a name, or an address of that network and no other.
    """
    new = target_service.NewTarget(body.value, body.network)
    row = await add_target(access.conn, access.workspace_id, new, access.actor)
    return Target.model_validate(row)


@router.post("/targets/import", responses=problems(NotFound))
async def import_targets(access: WriteTargets, body: TargetImport) -> TargetsImported:
    """Adds the targets of a file of up to 10,000 lines: all of them or, if a line is wrong, none.

    `faults` has every line that is wrong. Repeated, it changes nothing.
    """
    conn = access.conn
    given = ImportRequest(body.text, body.format, body.network)
    done = await target_service.import_targets(conn, access.workspace_id, given, access.actor)
    return TargetsImported.model_validate(done, from_attributes=True)


@router.post("/targets/tags", responses=problems(NotFound))
async def update_target_tags(access: WriteTargets, body: UpdateTagsRequest) -> UpdateTagsResult:
    """Adds tags to targets and removes others: of all that `targets`, `groups` or `tags` name. Repeatable."""
    wanted = TagUpdate(body.targets, body.groups, body.tags, body.add, body.remove)
    changed = await target_service.update_tags(
        access.conn, access.workspace_id, wanted, access.act(body.reason)
    )
    return UpdateTagsResult(changed=changed)


@router.get("/targets/{target_id}", responses=problems(NotFound))
async def get_target(access: ReadTargets, target_id: TargetId) -> Target:
    """Shows one target."""
    return Target.model_validate(await target_service.get_target(access.conn, access.workspace_id, target_id))


@router.post("/targets/{target_id}/network", responses=problems(NotFound, Conflict))
async def move_target(access: WriteTargets, target_id: TargetId, body: MoveTargetRequest) -> Target:
    """Moves a target into an internal network, or out of any; jobs of it that wait go with it. Repeatable."""
    conn, audit = access.conn, access.act(body.reason)
    return Target.model_validate(
        await target_service.move_target(conn, access.workspace_id, target_id, body.network, audit)
    )


GROUP_METADATA: Final = response_fields("name", "members", "targets", "changed")
"""What an event says of a group, beside what was asked for."""

GroupId = Annotated[UUID, Path(description="id of a group")]


@router.get("/target-groups")
async def list_target_groups(access: ReadTargets, query: Paging) -> PageOf[Group]:
    """Lists groups; sorts by `created_at` or `name`."""
    page = await groups.list_groups(access.conn, access.workspace_id, query.page)
    return PageOf[Group].model_validate(page, from_attributes=True)


@router.post("/target-groups", status_code=201, responses=problems(Conflict))
@emits(EVENT_CATALOG.asset_group.created, names.group_subject, metadata=GROUP_METADATA)
async def create_target_group(access: WriteTargets, body: NewGroup, response: Response) -> GroupDetail:
    """Makes a group. Its members are added then; what has all of its `tags` is in it by itself."""
    conn, creator = access.conn, access.principal.name
    made = await groups.create_group(conn, access.workspace_id, body.name, body.tags, creator)
    return _tagged(GroupDetail.model_validate(made), response)


@router.get("/target-groups/{group_id}", responses=problems(NotFound))
async def get_target_group(access: ReadTargets, group_id: GroupId, response: Response) -> GroupDetail:
    """Shows one group and how many targets are in it."""
    found = await groups.get_group(access.conn, access.workspace_id, group_id)
    return _tagged(GroupDetail.model_validate(found), response)


@router.patch(
    "/target-groups/{group_id}",
    responses=problems(NotFound, Conflict, Stale, PreconditionRequired),
)
@emits(EVENT_CATALOG.asset_group.updated, names.group_subject, metadata=GROUP_METADATA)
async def update_target_group(
    access: WriteTargets, group_id: GroupId, body: GroupPatch, response: Response, if_match: IfMatch = None
) -> GroupDetail:
    """Renames a group, or gives it another rule. `If-Match` is its `ETag`."""
    wanted = groups.GroupUpdate(version_in(if_match), body.name, body.tags)
    done = await groups.update_group(access.conn, access.workspace_id, group_id, wanted)
    return _tagged(GroupDetail.model_validate(done), response)


@router.delete("/target-groups/{group_id}", responses=problems(NotFound, Conflict))
@emits(EVENT_CATALOG.asset_group.deleted, names.group_subject, metadata=GROUP_METADATA)
async def delete_target_group(
    access: WriteTargets, group_id: GroupId, reason: ReasonQuery = None
) -> GroupDetail:
    """Deletes a group that no schedule and no blackout window is about; its targets stay."""
    done = await groups.delete_group(access.conn, access.workspace_id, group_id)
    return GroupDetail.model_validate(done)


@router.get("/target-groups/{group_id}/targets", responses=problems(NotFound))
async def list_target_group_targets(access: ReadTargets, group_id: GroupId, query: Paging) -> PageOf[Target]:
    """Lists the targets that are in a group now; sorts by `value` or `created_at`."""
    await groups.get_group(access.conn, access.workspace_id, group_id)
    page = await groups.list_group_targets(access.conn, access.workspace_id, group_id, query.page)
    return PageOf[Target].model_validate(page, from_attributes=True)


@router.post("/target-groups/{group_id}/members", responses=problems(NotFound))
@emits(EVENT_CATALOG.asset_group.updated, names.group_subject, metadata=GROUP_METADATA, when=has_changed)
async def add_target_group_members(
    access: WriteTargets, group_id: GroupId, body: GroupMembers
) -> GroupChanged:
    """Takes targets into a group: all that are named or, if one is not there, none. Repeatable."""
    members = groups.MemberSelection(body.targets, body.values, body.tags)
    done = await groups.add_members(access.conn, access.workspace_id, group_id, members)
    return GroupChanged.model_validate(done)


# A POST, because up to 10,000 members need a request body, which DELETE does not define.
@router.post("/target-groups/{group_id}/members/remove", responses=problems(NotFound))
@emits(EVENT_CATALOG.asset_group.updated, names.group_subject, metadata=GROUP_METADATA, when=has_changed)
async def remove_target_group_members(
    access: WriteTargets, group_id: GroupId, body: GroupMembers
) -> GroupChanged:
    """Takes members out of a group; what is not in it is passed over."""
    members = groups.MemberSelection(body.targets, body.values, body.tags)
    done = await groups.remove_members(access.conn, access.workspace_id, group_id, members)
    return GroupChanged.model_validate(done)


def _tagged(group: GroupDetail, response: Response) -> GroupDetail:
    response.headers["ETag"] = etag(group.version)
    return group
