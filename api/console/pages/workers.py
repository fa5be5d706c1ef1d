"""Console pages for queue and scan workers, waiting jobs and the pauses that keep jobs from starting."""

from functools import partial
from urllib.parse import quote
from uuid import UUID

from api.console.components import (
    STATUS,
    Chips,
    Column,
    Facts,
    Lines,
    Link,
    Mono,
    Notice,
    Pager,
    Status,
    Table,
    Text,
    Toned,
    View,
    id_link,
    run_tabs,
)
from api.console.formatting import duration, humanize, plural, with_query
from api.console.forms import REASON, Done, Field, Form, scope_fields
from api.console.routing import Context, Reauthentication, action, page
from api.dependencies import PageQuery
from api.jobs.routes import get_backlog
from api.pauses import routes as pauses
from api.pauses.schemas import PauseRequest
from api.schemas import ReasonRequest, ScopeParams, ToolId
from api.workers import routes as rest
from runlane.db.crud import require_found
from runlane.db.pagination import MAX_LIMIT, PageRequest
from runlane.inventory.targets.networks import list_networks
from runlane.registry.fleet.invitations import NewWorkerInvitation
from runlane.registry.inspection.queries import Worker, get_run_summary
from runlane.registry.inspection.step_workers import StepWorkers
from runlane.registry.policies.pauses import Pause
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.step_graph import TASK_PREFIX


def _slots(worker: Worker) -> list[str]:
    return [f"{toolset} × {count}" for toolset, count in worker.slots.items()]


@page("/workers", Permission.WORKERS_READ, "Workers")
async def list_workers(context: Context) -> View:
    found = await rest.list_workers(context.access, context.query(PageQuery))
    columns = [
        STATUS,
        Column("Worker", lambda worker: Link(worker.name, f"/workers/{worker.id}"), sort="name"),
        Column("Toolsets and slots", lambda worker: Chips(_slots(worker))),
        Column("Version", "version", "xs"),
        Column("Last heartbeat", "heartbeat_at", "s"),
    ]
    empty = "None. Only scans need one: choose “Add scan worker”, or run `runlane worker invite`."
    can_pause = found.items or (await context.load_use()).has_scans
    scanners = [
        Table(
            found.items,
            columns,
            title="Scan workers",
            empty=empty,
            buttons=[*(["/workers/pause"] if can_pause else []), "/workers/invite"],
        ),
        Pager(found.next),
    ]
    queue_workers = await _load_queue_workers(context)
    backlog = await _load_backlog(context) if context.can(Permission.JOBS_READ) else []
    has_only_scanners = found.items and not queue_workers.rows
    blocks = [*scanners, queue_workers] if has_only_scanners else [queue_workers, *scanners]
    return View("Workers", [*blocks, *backlog])


def _link_queue_worker(name: str) -> Link:
    return Link(name, f"/workers/queue/{quote(name, safe='')}")


async def _load_queue_workers(context: Context) -> Table:
    columns = [
        STATUS,
        Column("Worker", lambda each: Lines(_link_queue_worker(each.name), each.modules)),
        Column("Can run", lambda each: Chips(each.tasks) if each.tasks else "No task is in its queues"),
        Column("Running", "running", "xs"),
        Column("Last heartbeat", "heartbeat_at", "s"),
    ]
    empty = "None has loaded your tasks and workflows. Start one with `runlane worker queue --app MODULE`."
    workers = (await rest.list_queue_workers(context.access)).items
    return Table(workers, columns, title="Queue workers", empty=empty, key="name")


@page("/workers/queue/{worker_name}", Permission.WORKERS_READ)
async def show_queue_worker(context: Context, worker_name: str) -> View:
    workers = {each.name: each for each in (await rest.list_queue_workers(context.access)).items}
    worker = require_found(
        workers.get(worker_name), "worker", worker_name[:100], "A restart gives it a new name."
    )
    facts = {
        "Modules": worker.modules,
        "Queues": worker.queues or "All",
        "Running tasks": worker.running,
        "Last heartbeat": worker.heartbeat_at,
    }
    tasks = Table(
        worker.tasks,
        [Column("Task", lambda task: Link(task, with_query("/work-items", kind=task)))],
        title="Can run",
        empty="None of its tasks is in a queue that it serves.",
    )
    return View(worker.name, [Facts(facts), tasks], badges=[Status(worker.status)])


def _name_workers(step: StepWorkers) -> object:
    if step.remedy:
        return Lines(Toned("No worker", "bad"), step.remedy)
    if step.run.startswith(TASK_PREFIX):
        return [_link_queue_worker(name) for name in step.workers]
    return [Link(name, "/workers") for name in step.workers]


@page("/runs/{run_id:uuid}/workers", Permission.WORKERS_READ)
async def list_run_workers(context: Context, run_id: UUID) -> View:
    access = context.access
    access.principal.require(Permission.RUNS_READ)  # The heading has the run's name and key.
    steps = (await rest.list_run_workers(access, context.resources, run_id)).items
    run = await get_run_summary(access.conn, access.workspace_id, run_id)
    columns = [
        Column("Step", lambda step: Lines(step.step_id, step.run.removeprefix(TASK_PREFIX)), "m"),
        Column("Online workers that can run it", _name_workers),
    ]
    table = Table(steps, columns, empty="No step of this run needs a worker.", key="step_id", wrap=True)
    tabs = run_tabs(run_id, is_scan=run.is_scan)
    return View(f"Workers for {run.name}", [table], badges=[run.key], tabs=tabs)


@action(
    "/workers/invite",
    Permission.WORKERS_WRITE,
    "Add scan worker",
    reauthentication=Reauthentication.STANDARD,
)
async def invite_worker(context: Context) -> Form:
    access = context.access

    async def submit(body: NewWorkerInvitation) -> View:
        invitation = await rest.invite_worker(access, context.resources, body)
        usage = (
            f"Run this on a host with Runlane within {plural(body.hours, 'hour')}. It enrolls one worker and "
            "cannot be shown again. Behind a proxy, set HTTPS_PROXY first."
        )
        warnings = [Notice(warning, "warn") for warning in invitation.warnings]
        back = Notice(Link("Back to workers", "/workers"))
        return View("Worker invited", [*warnings, Notice(usage), Text("Command", invitation.command), back])

    fields = [Field("name"), Field("hours")]
    if context.can(Permission.TARGETS_READ):
        networks = await list_networks(access.conn, access.workspace_id, PageRequest(MAX_LIMIT))
        if choices := {network.name: network.name for network in networks.items}:
            fields.insert(1, Field("network", choices=choices))
    text = (
        "You get one command to run on the worker's machine, which needs only outbound HTTPS to this server."
    )
    return Form(text, submit, model=NewWorkerInvitation, fields=fields)


@page("/workers/{worker_id:uuid}", Permission.WORKERS_READ)
async def show_worker(context: Context, worker_id: UUID) -> View:
    worker = await rest.get_worker(context.access, worker_id)
    facts = {
        "Running jobs": worker.jobs,
        "Slots": _slots(worker),
        "Not polling": worker.not_polling,
        "Programs": [f"{name} {version}" for name, version in worker.tools.items()],
        "Version": worker.version,
        "Last heartbeat": worker.heartbeat_at,
        "Joined": worker.joined_at,
        "Drained": worker.drained_at,
        "Token issued": worker.token_issued_at,
        "ID": Mono(worker.id),
    }
    verbs = [] if worker.status == "revoked" else ["undrain" if worker.drained_at else "drain", "revoke"]
    if worker.status in ("offline", "revoked") and not worker.deleted_at:
        verbs.append("delete")
    status = Status("deleted" if worker.deleted_at else worker.status)
    return View(
        worker.name,
        [Facts(facts)],
        badges=[status],
        actions=[f"/workers/{worker_id}/{verb}" for verb in verbs],
    )


@action("/workers/{worker_id:uuid}/drain", Permission.WORKERS_WRITE, "Drain")
async def drain_worker(context: Context, worker_id: UUID) -> Form:
    worker = await rest.get_worker(context.access, worker_id)
    text = f"“{worker.name}” will finish its {plural(worker.jobs, 'running job')} and claim no more."
    return Form(text, partial(rest.drain_worker, context.access, worker_id), "Worker is draining.")


@action("/workers/{worker_id:uuid}/undrain", Permission.WORKERS_WRITE, "Resume")
async def undrain_worker(context: Context, worker_id: UUID) -> Form:
    worker = await rest.get_worker(context.access, worker_id)
    text = f"“{worker.name}” will claim jobs again."
    return Form(text, partial(rest.undrain_worker, context.access, worker_id), "Worker resumed.")


@action("/workers/{worker_id:uuid}/revoke", Permission.WORKERS_WRITE, "Revoke", "danger")
async def revoke_worker(context: Context, worker_id: UUID) -> Form:
    worker = await rest.get_worker(context.access, worker_id)
    text = f"Permanently revoke “{worker.name}”? Other workers take over its {plural(worker.jobs, 'job')}."
    return Form(text, partial(rest.revoke_worker, context.access, worker_id), "Worker revoked.")


@action("/workers/{worker_id:uuid}/delete", Permission.WORKERS_WRITE, "Delete", "danger")
async def delete_worker(context: Context, worker_id: UUID) -> Form:
    worker = await rest.get_worker(context.access, worker_id)
    text = f"Delete “{worker.name}”? Its past attempts are kept."
    return Form(
        text, lambda body: rest.delete_worker(context.access, worker_id, body.reason), "Worker deleted."
    )


async def _load_backlog(context: Context) -> list[Table]:
    entries = (await get_backlog(context.access)).items
    columns = [
        Column("Toolset", "toolset"),
        Column("Priority", lambda entry: humanize(entry.priority)),
        Column("Longest wait", lambda entry: duration(entry.waited_s)),
        Column("Step", lambda entry: Link(entry.step_id, f"/runs/{entry.run_id}")),
        Column("Oldest job", lambda entry: Link("Why is it waiting?", f"/jobs/{entry.job_id}")),
    ]
    active = (await pauses.list_pauses(context.access)).items if context.can(Permission.RUNS_READ) else []
    pause_columns = [
        Column(
            "Applies to",
            lambda pause: (
                id_link("/runs", pause.run_id) or pause.toolset or str(pause.scope or humanize(pause.level))
            ),
        ),
        Column("Reason", "reason"),
        Column("Paused by", "created_by"),
        Column("Since", "created_at", "s"),
    ]
    return [
        Table(
            entries,
            columns,
            title="Waiting jobs",
            more=Link("All pending jobs", "/jobs?status=pending"),
        ),
        Table(active, pause_columns, title="Pauses", actions=_pause_actions),
    ]


def _pause_actions(pause: Pause) -> list[str]:
    return [] if pause.level == "platform" else [f"/workers/pauses/{pause.id}/end"]


class PauseForm(ScopeParams, ReasonRequest):
    toolset: ToolId | None = None


@action("/workers/pause", Permission.POLICIES_WRITE, "Pause scanning")
async def create_pause(context: Context) -> Form:
    async def submit(body: PauseForm) -> Done:
        request = PauseRequest(toolset=body.toolset, scope=body.scope, reason=body.reason)
        pause = await pauses.create_pause(context.access, request)
        subject = f"Toolset {pause.toolset}" if pause.toolset else "Scanning"
        return Done(f"{subject} paused. {pause.continues}")

    return Form(
        "Running jobs will finish. No new ones start until you end the pause.",
        submit,
        model=PauseForm,
        fields=[*scope_fields(), Field("toolset", help="Instead of hosts, pause only this toolset."), REASON],
    )


@action("/workers/pauses/{pause_id:uuid}/end", Permission.POLICIES_WRITE, "End pause")
async def end_pause(context: Context, pause_id: UUID) -> Form:
    active = {pause.id: pause for pause in (await pauses.list_pauses(context.access)).items}
    require_found(active.get(pause_id), "pause", pause_id)
    text = "End this pause? Jobs start again unless another pause applies."
    return Form(text, lambda body: pauses.delete_pause(context.access, pause_id, body.reason), "Pause ended.")
