"""The parts of the console's navigation that depend on whether a workspace runs workflows, scans, or both."""

from collections.abc import Sequence
from enum import StrEnum

from api.console.components import Link
from api.console.routing import Context
from runlane.registry.inspection.workspace_use import WorkspaceUse
from runlane.workspaces.api_keys import Permission


class Half(StrEnum):
    """One of the two things that Runlane is used for. Its value is the path of its overview."""

    WORKFLOWS = "/overview/workflows"
    SCANS = "/overview/scans"


def list_halves(context: Context, use: WorkspaceUse) -> list[Half]:
    """Return the halves that the workspace uses and the member may see. The home page shows the first."""
    halves = []
    if use.has_workflows and context.can(Permission.RUNS_READ):
        halves.append(Half.WORKFLOWS)
    if use.has_scans and context.can(Permission.INVENTORY_READ):
        halves.append(Half.SCANS)
    return halves if use.has_workflow_runs else halves[::-1]


def build_tabs(halves: Sequence[Half], path: str, shown: Half | None) -> list[Link]:
    """Return the tabs of the overviews, for the page at `path`. It is the overview of `shown`, if any."""
    labels = {Half.WORKFLOWS: "Workflows", Half.SCANS: "Attack surface"}
    tabs = [Link(labels[half], path if half is shown else half) for half in Half if half in (*halves, shown)]
    has_scans = Half.SCANS in (*halves, shown)
    return [*tabs, Link("Progress", "/progress")] if has_scans else tabs or [Link("Overview", path)]


def list_run_sections(use: WorkspaceUse) -> list[Link]:
    """Return the tabs of the lists of runs, jobs and work items."""
    jobs = [Link("Scan jobs", "/jobs")] if use.has_scans else []
    return [Link("Runs", "/runs"), *jobs, Link("Work items", "/work-items")]
