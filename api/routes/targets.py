"""Targets."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Query
from pydantic import Field

from api.action_schemas import Why
from api.deps import PageQuery, ReadTargets, WriteTargets
from api.problems import problems
from api.schemas import (
    Answer,
    GroupNames,
    NetworkRef,
    NewTarget,
    PageOf,
    Printable,
    TagName,
    TagNames,
    Target,
    TargetIds,
    TargetImport,
    TargetsImported,
)
from runlane.db import tagging, target_imports, target_moves, targets
from runlane.db.tagging import Tagging
from runlane.db.target_imports import GivenFile
from runlane.db.targets import TargetFilter, add_target
from runlane.errors import Conflict, NotFound

router = APIRouter(prefix="/targets", tags=["targets"])

TargetId = Annotated[UUID, Path(description="id of a target")]


class TargetQuery(PageQuery):
    """Which targets."""

    value: Printable | None = Field(None, max_length=253, description="the target of exactly this spelling")
    tag: list[TagName] = Field(default=[], max_length=20, description="repeatable: with all of these tags")
    network: Printable | None = Field(None, max_length=100, description="in this network, by name or id")


class Moved(Why):
    """Where a target is from now on."""

    network: NetworkRef


class Retag(Why):
    """Which targets get and lose which tags."""

    targets: TargetIds = Field(default_factory=list)
    groups: GroupNames = Field(default_factory=list)
    tags: TagNames = Field(default_factory=list)
    add: list[TagName] = Field(default_factory=list, max_length=20)
    remove: list[TagName] = Field(default_factory=list, max_length=20)


class Retagged(Answer):
    """What was changed."""

    changed: int = Field(description="targets whose tags are others now")


@router.get("", responses=problems(NotFound))
async def list_targets(access: ReadTargets, query: Annotated[TargetQuery, Query()]) -> PageOf[Target]:
    """Lists targets; sorts by `created_at` or `value`."""
    wanted = TargetFilter(query.value, query.tag, query.network)
    page = await targets.list_targets(access.conn, access.workspace_id, wanted, query.page)
    return PageOf[Target].model_validate(page, from_attributes=True)


@router.post("", status_code=201, responses=problems(NotFound, Conflict))
async def create_target(access: WriteTargets, body: NewTarget) -> Target:
    """Adds a target. Addresses that are not public must be in a network that the workspace allows.

    In an internal network (`network`) it may be a name, or an address of that network and no other.
    """
    new = targets.NewTarget(body.value, body.network)
    row = await add_target(access.conn, access.workspace_id, new, access.actor)
    return Target.model_validate(row)


@router.post("/import", responses=problems(NotFound))
async def import_targets(access: WriteTargets, body: TargetImport) -> TargetsImported:
    """Adds the targets of a file of up to 10,000 lines: all of them or, if a line is wrong, none.

    `faults` has every line that is wrong. Repeated, it changes nothing.
    """
    conn = access.conn
    given = GivenFile(body.text, body.format, body.network)
    done = await target_imports.import_targets(conn, access.workspace_id, given, access.actor)
    return TargetsImported.model_validate(done, from_attributes=True)


@router.post("/tags", responses=problems(NotFound))
async def update_target_tags(access: WriteTargets, body: Retag) -> Retagged:
    """Adds tags to targets and removes others: of all that `targets`, `groups` or `tags` name. Repeatable."""
    wanted = Tagging(body.targets, body.groups, body.tags, body.add, body.remove)
    changed = await tagging.retag(access.conn, access.workspace_id, wanted, access.act(body.reason))
    return Retagged(changed=changed)


@router.get("/{target_id}", responses=problems(NotFound))
async def get_target(access: ReadTargets, target_id: TargetId) -> Target:
    """Shows one target."""
    return Target.model_validate(await targets.get_target(access.conn, access.workspace_id, target_id))


@router.post("/{target_id}/network", responses=problems(NotFound, Conflict))
async def move_target(access: WriteTargets, target_id: TargetId, body: Moved) -> Target:
    """Moves a target into an internal network, or out of any; jobs of it that wait go with it. Repeatable."""
    conn, act = access.conn, access.act(body.reason)
    return Target.model_validate(
        await target_moves.move_target(conn, access.workspace_id, target_id, body.network, act)
    )
