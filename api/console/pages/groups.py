"""Console pages for target groups."""

from uuid import UUID

from fastapi import Response

from api.console.components import Chips, Column, Link, Notice, Pager, Table, View
from api.console.formatting import plural, with_query
from api.console.forms import IDS, Done, Field, Form, Selection, Versioned, get_selection, report_bulk
from api.console.pages.targets import load_target_columns
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.schemas import ReasonRequest
from api.targets import routes as rest
from api.targets.schemas import GroupMembers, GroupPatch, NewGroup
from runlane.workspaces.api_keys import Scope


class GroupForm(NewGroup, Versioned):
    pass


@page("/groups", Scope.TARGETS_READ, "Groups")
async def list_groups(context: Context) -> View:
    found = await rest.list_target_groups(context.access, context.query(PageQuery))
    columns = [
        Column("Group", lambda group: Link(group.name, f"/groups/{group.id}"), sort="name"),
        Column("Includes targets tagged", lambda group: Chips(group.tags)),
        Column("Created", "created_at", "s", sort="created_at"),
    ]
    empty = "No groups yet. A group is a set of targets that you scan or schedule together."
    return View(
        "Target groups",
        [Table(found.items, columns, empty=empty), Pager(found.next)],
        actions=["/groups/new"],
    )


@page("/groups/{group_id:uuid}", Scope.TARGETS_READ)
async def show_group(context: Context, group_id: UUID) -> View:
    group, path = await rest.get_target_group(context.access, group_id, Response()), f"/groups/{group_id}"
    found = await rest.list_target_group_targets(context.access, group_id, context.query(PageQuery))
    columns = await load_target_columns(context, found.items)
    blocks = [
        Notice(group.tags and f"Includes every target tagged {' and '.join(group.tags)}."),
        Table(found.items, columns, empty="This group has no targets yet.", bulk=[f"{path}/remove"]),
        Pager(found.next),
    ]
    scan = with_query("/runs/new", groups=group.id if "," in group.name else group.name)
    return View(
        group.name,
        blocks,
        badges=[plural(group.targets, "target")],
        actions=[f"{path}/delete", f"{path}/edit", f"{path}/add", scan],
    )


@action("/groups/new", Scope.TARGETS_WRITE, "Create group", "primary")
async def create_group(context: Context) -> Form:
    async def submit(body: NewGroup) -> Done:
        group = await rest.create_target_group(access=context.access, body=body, response=Response())
        return Done("Group created.", f"/groups/{group.id}")

    return Form(
        "You can also add targets by name afterwards.",
        submit,
        model=NewGroup,
        fields=[Field("name"), Field("tags")],
    )


@action("/groups/{group_id:uuid}/edit", Scope.TARGETS_WRITE, "Edit")
async def edit_group(context: Context, group_id: UUID) -> Form:
    group = await rest.get_target_group(context.access, group_id, Response())

    async def submit(body: GroupForm) -> None:
        changes = GroupPatch(name=body.name, tags=body.tags)
        await rest.update_target_group(
            access=context.access, group_id=group_id, body=changes, response=Response(), if_match=body.etag
        )

    fields = [
        Field("version", kind="hidden", default=group.version),
        Field("name", default=group.name),
        Field("tags", default=group.tags),
    ]
    return Form(
        "Started runs keep their targets.",
        submit,
        "Group saved.",
        model=GroupForm,
        fields=fields,
        button="Save",
    )


@action("/groups/{group_id:uuid}/add", Scope.TARGETS_WRITE, "Add targets")
async def add_members(context: Context, group_id: UUID) -> Form:
    group = await rest.get_target_group(context.access, group_id, Response())

    async def submit(body: GroupMembers) -> Done:
        result = await rest.add_target_group_members(access=context.access, group_id=group_id, body=body)
        return Done(f"Added {plural(result.changed, 'target')}.")

    fields = [Field("values", "Targets", "One per line.", kind="textarea", is_required=True)]
    return Form(f"Add existing targets to “{group.name}”.", submit, model=GroupMembers, fields=fields)


@action("/groups/{group_id:uuid}/remove", Scope.TARGETS_WRITE, "Remove from group")
async def remove_members(context: Context, group_id: UUID) -> Form:
    group = await rest.get_target_group(context.access, group_id, Response())
    ids = get_selection(context.values)

    async def submit(_body: Selection) -> Done:
        result = await rest.remove_target_group_members(
            access=context.access, group_id=group_id, body=GroupMembers(targets=ids)
        )
        return report_bulk("Removed", result.changed, len(ids), "target", "added by name")

    text = f"Remove {plural(len(ids), 'target')} from “{group.name}”? Those with its tags stay in it."
    return Form(text, submit, model=Selection, fields=[IDS])


@action("/groups/{group_id:uuid}/delete", Scope.TARGETS_WRITE, "Delete", "danger")
async def delete_group(context: Context, group_id: UUID) -> Form:
    group = await rest.get_target_group(context.access, group_id, Response())

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_target_group(access=context.access, group_id=group_id, reason=body.reason)
        return Done("Group deleted.", "/groups")

    return Form(f"Delete “{group.name}”? Its targets are kept.", submit)
