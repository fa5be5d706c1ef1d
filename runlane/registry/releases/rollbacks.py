"""The plan that a person confirms before a rollback."""

from dataclasses import replace
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Connection
from runlane.db.rehearsals import rehearse
from runlane.registry.releases import activation, check, queries, stored
from runlane.registry.runs.action_plans import ActionPlan, build_plan
from runlane.registry.runs.forecasts import PlannedStep, StepEffect


async def plan_rollback(
    conn: Connection, workspace_id: UUID | None, application: str, to: str | None, audit: AuditContext
) -> ActionPlan:
    """Rehearse `activation.roll_back`, or raise what that would. A step's path begins with its workflow."""
    async with rehearse(conn):
        releases = await activation.roll_back(conn, workspace_id, application, to, audit)
    name = releases[0].name
    sentences = [f"New runs, triggers and schedules will use {name}. Open runs keep their steps."]
    removed: set[str] = set()
    for release in releases:
        saved = await stored.list_saved(conn, release.workspace_id, application)
        removed |= {workflow for _, workflow, _ in saved} - release.workflows.keys()
    if removed:
        sentences.append(f"It lacks these workflows, which are removed: {', '.join(sorted(removed))}.")
    if workspace_id and not await queries.has_workers(conn, workspace_id, name):
        sentences.append("It has no worker, so new runs wait until you start one.")
    found = await check.check_everywhere(conn, {each.workspace_id: each.name for each in releases})
    if found.total:
        sentences.append(
            f"It cannot execute {found.total:,} of the open steps and waiting tasks, so keep their workers. "
            f"For example: {found.stranded[0].reason}"
        )
    paths = ("/".join(filter(None, (each.name, each.step_id))) for each in found.stranded)
    plan = build_plan(" ".join(sentences), (PlannedStep(path, StepEffect.BLOCK) for path in paths))
    return replace(plan, release=name)
