"""The projects and owners of a host or finding, as shown on its page."""

from uuid import UUID

from api.console.components import Link
from api.console.routing import Context
from runlane.inventory.projects.service import list_projects_of


async def describe_projects(context: Context, entry_id: UUID) -> dict[str, object]:
    """Return the cells for `Facts`. The owner of the oldest project that has one is in charge."""
    projects = await list_projects_of(context.access.conn, context.access.workspace_id, entry_id)
    if not projects:
        return {"Project": Link("None (unowned)", "/projects")}
    return {
        "Project": [Link(each.name, f"/projects/{each.id}") for each in projects],
        "Owner": next((each.owner for each in projects if each.owner), "Nobody"),
    }
