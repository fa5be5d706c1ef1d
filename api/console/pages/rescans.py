"""The Rescan and Retest actions, and the page sections that show their outcomes."""

from typing import Final
from uuid import UUID

from api.console.components import Block, Lines, Link, Notice, Table, Tone
from api.console.forms import Done, Form
from api.console.pages.reports import CHANGE_COLUMNS
from api.console.routing import Context, action
from runlane.db.project_limits import whole_workspace
from runlane.registry.lifecycle.states import RUNS
from runlane.registry.runs.start import StartRun
from runlane.registry.scans import rescans
from runlane.registry.scans.rescans import RetestResult
from runlane.workspaces.api_keys import Permission

_MAX_CHANGES: Final = 10
_RESULTS: Final[dict[RetestResult, tuple[str, Tone]]] = {
    RetestResult.RUNNING: ("Retesting", "busy"),
    RetestResult.PRESENT: ("Still present", "bad"),
    RetestResult.FIXED: ("Fixed", "good"),
    RetestResult.NOT_SEEN: ("Not seen, but no fix could be verified", "warn"),
    RetestResult.NOT_CHECKED: ("Could not be checked", "warn"),
}


@action("/inventory/hosts/{host_id:uuid}/rescan", Permission.RUNS_WRITE, "Rescan", "primary")
async def rescan_host(context: Context, host_id: UUID) -> Form:
    run = await rescans.plan_rescan(context.access.conn, context.access.workspace_id, host_id)
    return _confirm(context, run, Done("Rescan started.", f"/inventory/hosts/{host_id}"))


@action("/findings/{finding_id:uuid}/retest", Permission.RUNS_WRITE, "Retest", "secondary")
async def retest_finding(context: Context, finding_id: UUID) -> Form:
    run = await rescans.plan_retest(context.access.conn, context.access.workspace_id, finding_id)
    return _confirm(context, run, Done("Retest started.", f"/findings/{finding_id}"))


def _confirm(context: Context, run: StartRun, done: Done) -> Form:
    async def submit(_: object) -> Done:
        async with whole_workspace(context.access.conn):  # All of the workspace's policies apply to the run.
            await rescans.start_once(context.access.conn, run, context.access.audit_context(None))
        return done

    return Form(f"{run.name}, with the options of its last run. No other host is scanned.", submit, fields=())


async def rescan_outcome(context: Context, host_id: UUID) -> list[Block]:
    if context.access.principal.is_limited:
        return []
    rescan = await rescans.get_rescan(context.access.conn, context.access.workspace_id, host_id)
    if rescan is None:
        return []
    run = Link("Latest run", f"/runs/{rescan.run_id}")
    if rescan.status not in RUNS.terminal:
        return [Notice(Lines("Rescanning this host.", [run, rescan.created_at]), "busy")]
    count = len(rescan.changes)
    text = f"The rescan found {count or 'no'} change{'' if count == 1 else 's'}."
    if rescan.problems:
        text = " ".join(["The rescan is incomplete.", *rescan.problems])
    more = Link("All changes", f"{run.path}/changes")
    return [
        Notice(Lines(text, [run, rescan.created_at]), "warn" if rescan.problems else "idle"),
        Table(rescan.changes[:_MAX_CHANGES], CHANGE_COLUMNS, title="Changes in the last rescan", more=more),
    ]


async def retest_outcome(context: Context, finding_id: UUID) -> list[Block]:
    retest = await rescans.get_retest(context.access.conn, context.access.workspace_id, finding_id)
    if retest is None:
        return []
    label, tone = _RESULTS[retest.result]
    run = Link("Latest run", f"/runs/{retest.run_id}")
    return [Notice(Lines(f"{label}. {retest.detail}", [run, retest.created_at]), tone)]
