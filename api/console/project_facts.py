"""The projects and owners of a host or finding, as shown on its page."""

from collections.abc import Sequence

from api.console.components import Link
from runlane.inventory.projects.service import Project


def describe_projects(projects: Sequence[Project]) -> dict[str, object]:
    """Return the cells for `Facts`. `projects` is sorted oldest first, and the first owner is in charge."""
    if not projects:
        return {"Project": Link("None (unowned)", "/projects")}
    return {
        "Project": [Link(each.name, f"/projects/{each.id}") for each in projects],
        "Owner": next((each.owner for each in projects if each.owner), "Nobody"),
    }
