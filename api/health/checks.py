"""The list of health checks.

A check fails only for a fault that an operator must repair, never for load. It needs no process but its own
and starts no workflow. What a workspace must repair is a warning of the check `workspaces`.
"""

import asyncio
import hashlib
import shutil
import time
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final
from uuid import UUID

from temporalio.api.enums.v1 import TaskQueueType
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import (
    DescribeNamespaceRequest,
    DescribeTaskQueueRequest,
    GetSystemInfoRequest,
)
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from api.health.model import (
    CHECK_TIMEOUT_S,
    MAX_CHECK_S,
    CheckResult,
    HealthCheck,
    Inconclusive,
    Unhealthy,
    WorkspaceProblem,
    WorkspacesUnhealthy,
    evaluate,
)
from api.health.snapshot import Snapshot, limit_lock_waits, load_snapshot
from api.health.workspace_problems import find_workspace_problems
from runlane.bridge.bus import stream
from runlane.clients.storage import Storage, StorageRejected
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db.connection import Record, is_behind_pooler, open_connection
from runlane.db.version import own_version
from runlane.knowledge.feeds.model import FEEDS
from runlane.knowledge.feeds.service import summarize
from runlane.maintenance import db_health
from runlane.maintenance.model import DAY, MINUTE, SWEEPS
from runlane.registry.fleet.service import Refusal, WorkerStatus
from runlane.settings import DIRECT_URL_REQUIRED, Settings, variable
from runlane.work.registry import BUILT_IN
from runlane.workspaces.api_keys import Permission
from workflows.schedule_reconciliation import find_drift
from workflows.sweep_schedules import (
    SweepState,
    describe_failure,
    has_failed,
    has_started_since,
    read_schedule,
)

FULL_DISK_BYTES: Final = 16 << 20
LOW_DISK_BYTES: Final = 1 << 30
MAX_GAP_S: Final = 90.0
"""How long events may wait, and the longest time between the polls of an idle queue, which take a minute."""
MAX_LANE_LAG_S: Final = 900.0
"""A lane without errors may fall this far behind during a large scan."""
MAX_CLOCK_OFFSET_S: Final = 60.0
LOST_COMMITS_NOTICE: Final = timedelta(hours=1)
MAX_LISTED: Final = 3
MAX_SCHEDULE_READ_S: Final = 15.0
MAX_SWEEP_GAP: Final = timedelta(minutes=10)
WORKSPACES: Final = "workspaces"

_BUSY_STATUSES: Final = (
    RPCStatusCode.DEADLINE_EXCEEDED,
    RPCStatusCode.RESOURCE_EXHAUSTED,
    RPCStatusCode.CANCELLED,
    RPCStatusCode.FAILED_PRECONDITION,  # A task of the schedule's own workflow has timed out.
)
_LANES_REMEDY: Final = "Start or restart `runlane admin serve lanes`, and read its log."
_SERVERS: Final = {"postgres": "postgres", "redis": "valkey", "s3": "s3", "temporal": "temporal"}
"""The embedded server that each check is about."""


@dataclass(slots=True)
class Installation:
    """The subject of one evaluation. The check `postgres` sets `snapshot` for the checks that need it."""

    settings: Settings
    temporal: Client
    supervised: Collection[str] = ()
    """The servers and processes that `runlane up` runs."""
    snapshot: Snapshot = field(init=False)

    def advise(self, remedy: str, process: str = "services") -> str:
        """Return the remedy for a process of Runlane, unless `runlane up` starts the processes."""
        return advise_supervised(self.settings, process) if "services" in self.supervised else remedy

    def require(self, setting: str) -> str:
        if not (value := getattr(self.settings, setting)):
            raise Unhealthy(f"{variable(setting)} is not set. Use the API's settings, or start `runlane up`.")
        return str(value)


@dataclass(frozen=True, slots=True)
class _WorkerFault:
    row: Record
    """The worker, or the run that waits for one."""
    cause: str
    remedy: str = ""


def advise_supervised(settings: Settings, process: str) -> str:
    """Return the remedy for a server or process of `runlane up`, which nobody should start by hand."""
    return (
        f"`runlane up` restarts {process} if it has exited, or is frozen for a minute. If the problem lasts, "
        f"read {settings.state_dir}/logs/{process}.log, and run `runlane down` and `runlane up`."
    )


def _fail_if_any(problems: Collection[str], remedy: str = "") -> None:
    if problems:
        more = [f"And {len(problems) - MAX_LISTED} more."] if len(problems) > MAX_LISTED else []
        raise Unhealthy(" ".join([*list(problems)[:MAX_LISTED], *more, remedy]).strip())


async def check_disk(min_bytes: int, settings: Settings) -> str:
    """Check the free space in the state directory, or in its nearest existing parent."""
    state_dir = settings.state_dir.absolute()
    folder = next(path for path in (state_dir, *state_dir.parents) if path.exists())
    if (free := shutil.disk_usage(folder).free) < min_bytes:
        raise Unhealthy(f"Only {free >> 20} MiB are free at {folder}. Add space, or shorten the retention.")
    return f"{free / (1 << 30):.1f} GiB free at {folder}"


async def _check_postgres(site: Installation) -> str:
    """Check each role, and read the snapshot as the last one."""
    direct = ["database_direct_url"] if site.settings.database_direct_url else []
    for setting in ("database_api_url", *direct, "database_system_url"):
        url, name = site.require(setting), variable(setting)
        async with open_connection(url, "runlane-health", CHECK_TIMEOUT_S) as conn, conn.transaction():
            if problem := await db_health.find_role_problem(conn, setting):
                raise Unhealthy(f"{name} is not usable. {problem}")
            if not await db_health.is_writable(conn):
                raise Unhealthy(f"The server is read-only. Finish the failover, or correct {name}.")
            if setting == "database_system_url":
                if not direct and await is_behind_pooler(conn):
                    raise Unhealthy(DIRECT_URL_REQUIRED)
                async with limit_lock_waits(conn):
                    site.snapshot = await load_snapshot(conn)
    return f"accepts new data, schema of {own_version()}"


async def _check_commits(site: Installation) -> str:
    lost_at = site.snapshot.lost_commits_at
    if lost_at and site.snapshot.now - lost_at < LOST_COMMITS_NOTICE:
        raise Unhealthy(
            f"PostgreSQL lost its last commits before {lost_at:%Y-%m-%d %H:%M:%S} UTC, as in a failover to a "
            "replica that was behind. Requests from that minute may be lost, and its tasks may run again. "
            "Use synchronous replication to prevent that."
        )
    return "none lost in the last hour"


async def _check_clock(site: Installation) -> str:
    offset_s = site.snapshot.clock_offset_s
    if abs(offset_s) > MAX_CLOCK_OFFSET_S:
        direction = "ahead of" if offset_s > 0 else "behind"
        raise Unhealthy(
            f"PostgreSQL's clock is {abs(offset_s):.0f} s {direction} this machine's, so waits, schedules "
            "and timeouts may be early or late. Set both clocks by NTP."
        )
    return f"within {MAX_CLOCK_OFFSET_S:.0f} s of this machine's"


async def _check_locks(site: Installation) -> str:
    _fail_if_any(
        [
            f"Runlane waits for a lock of the database session {pid} (role {role}, program {program!r})."
            for pid, role, program in site.snapshot.blockers
        ],
        "End its transaction, or the session with pg_terminate_backend().",
    )
    return "No other program blocks Runlane."


async def _check_redis(site: Installation) -> str:
    async with stream.open_client(site.require("redis_url")) as client:
        info = await client.info()
    try:
        stream.require_supported(info)
    except Invalid as error:
        raise Unhealthy(error.detail) from error
    policy, limit = info.get("maxmemory_policy"), int(info.get("maxmemory", 0)) >> 20
    problems = {
        "This server is a replica. Connect to the primary.": info.get("role") != "master",
        f"maxmemory-policy {policy} may evict events. Set it to noeviction.": policy != "noeviction",
        f"Redis is full ({limit} MiB), so events wait. Raise maxmemory.": stream.memory_usage(info) >= 1,
    }
    _fail_if_any([text for text, applies in problems.items() if applies])
    return f"version {info.get('valkey_version') or info['redis_version']}, noeviction"


async def _check_s3(site: Installation) -> str:
    endpoint, key, body = site.require("s3_endpoint"), names.storage_probe_key(), b"runlane doctor"
    try:
        for bucket in (names.RESULTS_BUCKET, names.SCREENSHOTS_BUCKET):
            storage = Storage(site.settings.storage, bucket, timeout_s=MAX_CHECK_S)
            await storage.put(key, body)
            try:
                await storage.load(key, size_bytes=len(body), sha256=hashlib.sha256(body).digest())
            finally:
                await storage.discard([key])
    except StorageRejected as error:  # Its message includes a remedy.
        raise Unhealthy(f"{endpoint}: {error.detail}") from error
    return f"Objects can be stored at {endpoint}"


async def _check_temporal(site: Installation) -> str:
    site.require("temporal_address")
    service, namespace = site.temporal.workflow_service, site.temporal.namespace
    async with asyncio.timeout(CHECK_TIMEOUT_S):
        await service.describe_namespace(DescribeNamespaceRequest(namespace=namespace))
        info = await service.get_system_info(GetSystemInfoRequest())
    return f"version {info.server_version}, namespace {namespace}"


async def _check_pollers(process: str, queue: str, kind: TaskQueueType.ValueType, site: Installation) -> str:
    request = DescribeTaskQueueRequest(
        namespace=site.temporal.namespace, task_queue=TaskQueue(name=queue), task_queue_type=kind
    )
    pollers = (await site.temporal.workflow_service.describe_task_queue(request)).pollers
    if all(time.time() - each.last_access_time.seconds > MAX_GAP_S for each in pollers):
        remedy = site.advise(f"Start or restart `runlane admin serve {process}`.")
        raise Unhealthy(f"Nothing polls the queue {queue}. {remedy}")
    return "polling"


async def _check_api(site: Installation) -> str:
    if not site.snapshot.has_api:
        raise Unhealthy(f"No API process is running. {site.advise('Start `runlane admin serve api`.')}")
    return "running"


async def _check_lanes(site: Installation) -> str:
    bus = site.snapshot.bus
    remedy = site.advise(_LANES_REMEDY)
    if not site.snapshot.has_relay:
        raise Unhealthy(f"The relay, which publishes events, is not running. {remedy}")
    if bus.oldest_unpublished_s > MAX_GAP_S:
        raise Unhealthy(f"Events have been unpublished for {bus.oldest_unpublished_s:.0f} s. {remedy}")
    paused = [f"The {each.lane} lane is paused." for each in bus.lanes if each.paused_at]
    _fail_if_any(paused, "Resume it on the console's Health page within 7 days, or it loses events.")
    stalled = [
        f"The {each.lane} lane is {each.health}, {each.lag_events} events behind."
        + (f" Its last error: {each.last_error.splitlines()[0].rstrip('.')}." if each.last_error else "")
        for each in bus.lanes
        if each.health == "down" or each.lag_s > (MAX_GAP_S if each.health == "failing" else MAX_LANE_LAG_S)
    ]
    _fail_if_any(stalled, remedy)
    return f"{len(bus.lanes)} lanes, {bus.last_seq} events"


async def _check_commands(site: Installation) -> str:
    if site.snapshot.are_commands_delayed:
        remedy = site.advise("Restart `runlane admin serve core`, and read its log.")
        raise Unhealthy(f"Queued requests, such as starts of runs, do not reach Temporal. {remedy}")
    if error := site.snapshot.command_error:
        raise Unhealthy(
            f"Queued requests to Temporal keep failing: {error.rstrip('.')}. Read Temporal's log."
        )
    return "reach Temporal"


async def _check_background_work(site: Installation) -> str:
    _fail_if_any(
        [each.describe() for each in site.snapshot.parked],
        "Runlane keeps trying. Repair the cause, or cancel or delete what is named. The logs have details.",
    )
    return "Nothing is parked."


async def _check_hosts(site: Installation) -> str:
    _fail_if_any(
        [
            f"The host {each.host} ({', '.join(each.roles)}) fell silent at "
            f"{each.seen_at.astimezone(UTC):%Y-%m-%d %H:%M} UTC without stopping."
            for each in site.snapshot.lost_hosts
        ],
        "Restart its processes, or repair its link to PostgreSQL. If it is gone for good, run "
        "`runlane admin forget-host HOST`.",
    )
    return "None has fallen silent."


async def _check_gateway(site: Installation) -> str:
    if not site.snapshot.has_gateway and site.snapshot.is_access_held:
        return "Not needed while access is held."
    if not site.snapshot.has_gateway and site.snapshot.workers:
        remedy = site.advise("Start `runlane admin serve gateway`.", "gateway")
        raise Unhealthy(f"Scan workers have no gateway to Temporal. {remedy}")
    return "running" if site.snapshot.has_gateway else "Not needed without scan workers."


async def _check_scan_workers(site: Installation) -> str:
    faults = _find_worker_faults(site.snapshot)
    if own := [each for each in faults if each.row["workspace_id"] in site.snapshot.operated_workspaces]:
        remedy = own[0].remedy  # Faults with another remedy may be its consequences.
        _fail_if_any([each.cause for each in own if each.remedy == remedy], remedy)
    return f"{sum(map(_is_usable, site.snapshot.workers))} online"


def _is_usable(worker: Record) -> bool:
    return worker["status"] == WorkerStatus.ONLINE and not worker["not_polling"]


def _find_worker_faults(snapshot: Snapshot) -> Iterator[_WorkerFault]:
    """Yield refused workers, pools without a usable one, runs that wait, and workers that fell silent.

    Having no worker is no fault.
    """
    for worker in snapshot.workers:
        if worker["refusal"] and worker["status"] == WorkerStatus.DRAINING:
            reason = Refusal(worker["refusal"]).describe(worker["version"])
            yield _WorkerFault(worker, f"{worker['name']} gets no jobs. {reason}")
    pools = {(each["workspace_id"], each["network_id"]) for each in snapshot.workers if _is_usable(each)}
    for worker in snapshot.workers:
        has_shared = worker["allow_shared"] and not worker["network_id"] and (None, None) in pools
        if (worker["workspace_id"], worker["network_id"]) not in pools and not has_shared:
            state = "not polling the gateway" if worker["not_polling"] else worker["status"]
            yield _WorkerFault(
                worker,
                f"{worker['name']} is {state}.",
                "No other worker can take over. Restart or resume it, or add one with "
                "`runlane worker invite`. If you need none there, delete it.",
            )
    for run in snapshot.runs_without_worker:
        remedy = "Start `runlane worker scan`, undrain one, or cancel the run."
        yield _WorkerFault(run, f"A run waits: {run['blocked_reason']}.", remedy)
    for worker in snapshot.workers:
        if lost_at := worker["lost_at"]:
            yield _WorkerFault(
                worker,
                f"{worker['name']} ({worker['id']}) fell silent at "
                f"{lost_at.astimezone(UTC):%Y-%m-%d %H:%M} UTC without stopping.",
                "Restart it, or repair its link to the API. If it is gone for good, delete it on the Workers "
                "page, or with `runlane api DELETE workers/ID` (`platform/workers/ID` for a shared worker).",
            )


async def _check_workspaces(site: Installation) -> str:
    # Not part of the snapshot, so that no workspace's data can keep the installation from being checked.
    url = site.settings.database_system_url
    async with (
        open_connection(url, "runlane-health", MAX_CHECK_S) as conn,
        conn.transaction(),
        limit_lock_waits(conn),
    ):
        await conn.execute("SET LOCAL jit = off")
        problems = await find_workspace_problems(conn)
    if problems := [*_list_tenant_worker_problems(site.snapshot), *problems]:
        raise WorkspacesUnhealthy(problems)
    return "Their schedules, triggers, sources, integrations and tasks work."


def _list_tenant_worker_problems(snapshot: Snapshot) -> list[WorkspaceProblem]:
    """Return the first fault of each workspace that runs its own scan workers."""
    if not snapshot.has_api or (snapshot.workers and not snapshot.has_gateway):
        return []  # Then no worker can work.
    problems: dict[UUID, WorkspaceProblem] = {}
    for fault in _find_worker_faults(snapshot):
        workspace_id = fault.row["workspace_id"]
        if workspace_id not in snapshot.operated_workspaces and workspace_id not in problems:
            problems[workspace_id] = WorkspaceProblem(
                workspace_id=workspace_id,
                workspace=fault.row["workspace"],
                subject=fault.row["subject"],
                summary="A scan worker is unavailable",
                detail=f"{fault.cause} {fault.remedy}".strip(),
                permission=Permission.WORKERS_READ,
            )
    return list(problems.values())


async def _check_work_queue(site: Installation) -> str:
    if site.snapshot.is_access_held:
        raise Unhealthy(
            "The database was restored, so access is held. Review `runlane admin restored --list`, "
            "and then run `runlane admin restored --confirm-access`."
        )
    if site.snapshot.has_restore_pause:  # It also holds the alerts that would remind anybody of it.
        raise Unhealthy(
            "The database was restored. Review `runlane admin restored --list`, "
            "and then run `runlane admin restored --release`."
        )
    problems = [
        f"The task {task} never starts, because its worker has no workspace {name}. "
        "Correct its `workspace=`, or the worker's credential."
        for task, name in site.snapshot.tasks_without_workspace
    ]
    unclaimed = [
        f"No queue worker serves the queue {each.queue}, in which items of {each.kind} are due."
        if each.is_loaded
        else f"No queue worker takes the due items of {each.kind}, in the queue {each.queue}."
        for each in site.snapshot.unclaimed_kinds
        if not each.is_left_alone
    ]
    problems += [
        f"The due items of {each.kind} wait for the current release, but only a replaced one has a worker. "
        "Start a worker of the current release, or roll back."
        for each in site.snapshot.unclaimed_kinds
        if each.is_left_alone
    ]
    remedy = "Start `runlane worker queue` with their handlers (--app) and queue (--queue), or cancel them."
    if any(each.kind in BUILT_IN for each in site.snapshot.unclaimed_kinds):
        remedy = "Start `runlane worker queue` without --app, which runs Runlane's own tasks."
    _fail_if_any([*problems, *unclaimed], remedy if unclaimed else "")
    return "No item has waited a minute for a worker that serves its task."


async def _unless_busy(check: Callable[[Installation], Awaitable[str]], site: Installation) -> str:
    """Run a check that reads Temporal's schedules, which is slow under load.

    A late answer is no fault during a burst, or if a sweep has started recently.
    """
    try:
        async with asyncio.timeout(MAX_SCHEDULE_READ_S):
            return await check(site)
    except (TimeoutError, RPCError) as error:
        if isinstance(error, RPCError) and error.status not in _BUSY_STATUSES:
            raise
        if site.snapshot.has_burst or await has_started_since(
            site.temporal, datetime.now(UTC) - MAX_SWEEP_GAP
        ):
            raise Inconclusive("Not checked, because Temporal is busy.") from error
        raise Unhealthy(
            "Temporal's schedules neither answer nor run. Check its worker service and its database."
        ) from error


async def _check_sweeps(site: Installation) -> str:
    states = await asyncio.gather(*(read_schedule(site.temporal, sweep) for sweep in SWEEPS.values()))
    missing = [f"The sweep {each.sweep.name} has no schedule." for each in states if not each.exists]
    _fail_if_any(missing, site.advise("Restart `runlane admin serve core`."))
    paused = [f"The sweep {each.sweep.name} is paused ({each.note})." for each in states if each.is_paused]
    _fail_if_any(paused, "Unpause its schedule in Temporal.")
    failing = [
        f"The sweep {each.sweep.name} fails. {await describe_failure(site.temporal, each)}"
        for each in states
        if await _is_failing(site, each)
    ]
    _fail_if_any(failing, "`runlane admin sweep run NAME` repeats it.")
    return f"{len(states)} schedules"


async def _is_failing(site: Installation, state: SweepState) -> bool:
    """Forgive one failure if it would long outlast the outage that caused it, but not for a daily sweep."""
    is_failed = await has_failed(site.temporal, state)
    if is_failed and MINUTE < state.sweep.every < DAY:
        return await has_failed(site.temporal, replace(state, recent=state.recent[:-1]))
    return is_failed


async def _check_run_workflows(site: Installation) -> str:
    _fail_if_any([f"{each.unit}: {each.error}" for each in site.snapshot.stuck_runs])
    return "The last sweep found none that is lost or stuck."


async def _check_schedules(site: Installation) -> str:
    drift = await find_drift(site.temporal, site.snapshot.schedules)
    problems = [f"The schedule {key} is {difference}." for key, difference in drift.items()]
    _fail_if_any(problems, "If this lasts over a minute, read the core worker's log.")
    return f"{len(site.snapshot.schedules)} match Temporal"


async def _check_feeds(site: Installation) -> str:
    problems = []
    for feed in site.snapshot.feeds:
        age = site.snapshot.now - (feed.synced_at or feed.requested_at)
        if feed.status == "failed":
            problems.append(f"The feed {feed.name} failed to load: {feed.error}")
        elif feed.is_scheduled and age > timedelta(hours=FEEDS[feed.name].interval_hours) + DAY:
            problems.append(f"The feed {feed.name} was last updated {age // timedelta(hours=1)} hours ago.")
    _fail_if_any(problems, "New CVEs are missed until `runlane advisory sync` succeeds.")
    return summarize(site.snapshot.feeds)


# The queue of deliveries has so many slots that even a busy result worker polls it.
_CORE: Final = partial(_check_pollers, "core", names.CORE_QUEUE, TaskQueueType.TASK_QUEUE_TYPE_WORKFLOW)
_RESULTS: Final = partial(
    _check_pollers, "results", names.DELIVERY_QUEUE, TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY
)

QUEUE_CHECKS: Final[tuple[HealthCheck[Installation], ...]] = (
    HealthCheck("disk", lambda site: check_disk(FULL_DISK_BYTES, site.settings)),
    HealthCheck("disk reserve", lambda site: check_disk(LOW_DISK_BYTES, site.settings), ("disk",)),
    HealthCheck(
        "postgres",
        _check_postgres,
        ("disk",),
        "Start PostgreSQL, or correct RUNLANE_DATABASE_API_URL and RUNLANE_DATABASE_SYSTEM_URL.",
    ),
    HealthCheck("work queue", _check_work_queue, ("postgres",)),
    HealthCheck("background work", _check_background_work, ("postgres",)),
    HealthCheck("hosts", _check_hosts, ("postgres",)),
    HealthCheck("database locks", _check_locks, ("postgres",)),
    HealthCheck("database clock", _check_clock, ("postgres",)),
    HealthCheck("database commits", _check_commits, ("postgres",)),
    HealthCheck(WORKSPACES, _check_workspaces, ("postgres",)),
)
HEALTH_CHECKS: Final = (
    *QUEUE_CHECKS,
    HealthCheck("redis", _check_redis, ("disk",), "Start Redis, or correct RUNLANE_REDIS_URL."),
    HealthCheck("s3", _check_s3, ("disk",), "Start the S3 server, or correct RUNLANE_S3_ENDPOINT."),
    # Temporal often keeps its data in the same PostgreSQL server.
    HealthCheck("temporal", _check_temporal, ("postgres",), "Start Temporal, or correct RUNLANE_TEMPORAL_*."),
    HealthCheck("api", _check_api, ("postgres",)),
    HealthCheck("core worker", _CORE, ("temporal",)),
    HealthCheck("results worker", _RESULTS, ("temporal",)),
    HealthCheck("lanes", _check_lanes, ("postgres", "redis")),
    HealthCheck("queued commands", _check_commands, ("core worker",)),
    HealthCheck("gateway", _check_gateway, ("temporal",)),
    HealthCheck("scan workers", _check_scan_workers, ("api", "gateway")),
    HealthCheck("sweeps", partial(_unless_busy, _check_sweeps), ("core worker", "results worker", "s3")),
    HealthCheck("run workflows", _check_run_workflows, ("queued commands", "sweeps")),
    HealthCheck("schedules", partial(_unless_busy, _check_schedules), ("queued commands",)),
    HealthCheck("feeds", _check_feeds, ("work queue", "sweeps")),
)


async def check_health(
    settings: Settings, temporal: Client, supervised: Collection[str] = ()
) -> list[CheckResult]:
    """Run every check that applies. Without Temporal and Redis, these are the checks of the work queue.

    `temporal` may be a lazy client. `supervised` names the servers and processes that `runlane up` runs,
    whose remedies differ. The checks create and then delete two S3 objects.
    """
    is_queue_only = not (settings.temporal_address or settings.redis_url)
    checks = [
        replace(each, remedy=advise_supervised(settings, server))
        if (server := _SERVERS.get(each.name, "")) in supervised
        else each
        for each in (QUEUE_CHECKS if is_queue_only else HEALTH_CHECKS)
    ]
    return await evaluate(checks, Installation(settings, temporal, supervised))
