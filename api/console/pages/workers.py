"""Console pages for scan workers, waiting jobs and the pauses that keep jobs from starting."""

from functools import partial
from uuid import UUID

from api.console.components import (
    STATUS,
    Column,
    Facts,
    Link,
    Mono,
    Notice,
    Pager,
    Status,
    Table,
    Text,
    View,
    id_link,
)
from api.console.formatting import duration, humanize, plural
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
from runlane.registry.policies.pauses import Pause
from runlane.registry.runs.queries import Worker
from runlane.workspaces.api_keys import Permission


def _slots(worker: Worker) -> list[str]:
    return [f"{toolset} × {count}" for toolset, count in worker.slots.items()]


@page("/workers", Permission.WORKERS_READ, "Workers")
async def list_workers(context: Context) -> View:
    found = await rest.list_workers(context.access, context.query(PageQuery))
    columns = [
        STATUS,
        Column("Worker", lambda worker: Link(worker.name, f"/workers/{worker.id}"), sort="name"),
        Column("Slots", _slots),
        Column("Version", "version", "xs"),
        Column("Last heartbeat", "heartbeat_at", "s"),
    ]
    empty = "No scan workers yet. Choose “Add worker”, or run “runlane worker invite”."
    backlog = await _load_backlog(context) if context.can(Permission.JOBS_READ) else []
    blocks = [Table(found.items, columns, empty=empty), Pager(found.next), *backlog]
    return View("Workers", blocks, actions=["/workers/pause", "/workers/invite"])


@action(
    "/workers/invite",
    Permission.WORKERS_WRITE,
    "Add worker",
    "primary",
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
            empty="No jobs are waiting.",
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
