"""The list of health checks.

A check fails only for a fault that an operator must repair, never for load. It needs no process but its own,
starts no workflow, and reads the database through the snapshot.
"""

import asyncio
import hashlib
import secrets
import shutil
import time
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import Final

from temporalio.api.enums.v1 import TaskQueueType
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import (
    DescribeNamespaceRequest,
    DescribeTaskQueueRequest,
    GetSystemInfoRequest,
)
from temporalio.client import Client

from api.health.model import CHECK_TIMEOUT_S, MAX_CHECK_S, CheckResult, HealthCheck, Unhealthy, evaluate
from api.health.snapshot import MAX_CHECKED_RUNS, Snapshot, load_snapshot
from runlane.bridge.bus import stream
from runlane.clients.storage import Storage, StorageRejected
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db.connection import is_behind_pooler, open_connection
from runlane.knowledge.feeds.model import FEEDS
from runlane.knowledge.feeds.service import summarize
from runlane.maintenance import db_health, workflow_health
from runlane.maintenance.model import DAY, MINUTE, SWEEPS
from runlane.registry.fleet.service import Refusal, WorkerStatus
from runlane.registry.lifecycle.states import RunStatus
from runlane.settings import DIRECT_URL_REQUIRED, Settings, variable
from workflows.schedule_reconciliation import find_drift
from workflows.sweep_schedules import SweepState, has_failed, read_schedule

FULL_DISK_BYTES: Final = 16 << 20
LOW_DISK_BYTES: Final = 1 << 30
MAX_GAP_S: Final = 90.0
"""How long events may wait, and the longest time between the polls of an idle queue, which take a minute."""
MAX_LANE_LAG_S: Final = 900.0
"""A lane without errors may fall this far behind during a large scan."""
MAX_LISTED: Final = 3

_LANES_REMEDY: Final = "Start or restart `runlane admin serve lanes`, and read its log."


@dataclass(slots=True)
class Installation:
    """The subject of one evaluation. The check `postgres` sets `snapshot` for the checks that need it."""

    settings: Settings
    temporal: Client
    snapshot: Snapshot = field(init=False)

    def require(self, setting: str) -> str:
        if not (value := getattr(self.settings, setting)):
            raise Unhealthy(f"{variable(setting)} is not set. Use the API's settings, or start `runlane up`.")
        return str(value)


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
                site.snapshot = await load_snapshot(conn)
    return f"accepts new data, schema at {site.snapshot.revision}"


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
    endpoint, key, body = site.require("s3_endpoint"), f"doctor/{secrets.token_hex(8)}", b"runlane doctor"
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
        raise Unhealthy(f"Nothing polls the queue {queue}. Start or restart `runlane admin serve {process}`.")
    return "polling"


async def _check_api(site: Installation) -> str:
    if not site.snapshot.has_api:
        raise Unhealthy("No API process is running. Start `runlane admin serve api`.")
    return "running"


async def _check_lanes(site: Installation) -> str:
    bus = site.snapshot.bus
    if not site.snapshot.has_relay:
        raise Unhealthy(f"The relay, which publishes events, is not running. {_LANES_REMEDY}")
    if bus.oldest_unpublished_s > MAX_GAP_S:
        raise Unhealthy(f"Events have been unpublished for {bus.oldest_unpublished_s:.0f} s. {_LANES_REMEDY}")
    paused = [f"The {each.lane} lane is paused." for each in bus.lanes if each.paused_at]
    _fail_if_any(paused, "Resume it on the console's Health page within 7 days, or it loses events.")
    stalled = [
        f"The {each.lane} lane is {each.health}, {each.lag_events} events behind."
        for each in bus.lanes
        if each.health == "down" or each.lag_s > (MAX_GAP_S if each.health == "failing" else MAX_LANE_LAG_S)
    ]
    _fail_if_any(stalled, _LANES_REMEDY)
    return f"{len(bus.lanes)} lanes, {bus.last_seq} events"


async def _check_commands(site: Installation) -> str:
    if site.snapshot.are_commands_delayed:
        raise Unhealthy(f"Queued requests, such as starts of runs, do not reach Temporal. {_LANES_REMEDY}")
    return "reach Temporal"


async def _check_background_work(site: Installation) -> str:
    _fail_if_any(
        [each.describe() for each in site.snapshot.parked],
        "Runlane keeps trying. Repair the cause, or cancel or delete what is named. The logs have details.",
    )
    return "Nothing is parked."


async def _check_gateway(site: Installation) -> str:
    if not site.snapshot.has_gateway and site.snapshot.workers:
        raise Unhealthy("Scan workers have no gateway to Temporal. Start `runlane admin serve gateway`.")
    return "running" if site.snapshot.has_gateway else "Not needed without scan workers."


async def _check_scan_workers(site: Installation) -> str:
    """Fail for a refused worker, and for a pool whose workers are all unusable. Having none is no fault."""
    workers = site.snapshot.workers
    refused = [w for w in workers if w["refusal"] and w["status"] == WorkerStatus.DRAINING]
    _fail_if_any(
        [f"{w['name']} gets no jobs. {Refusal(w['refusal']).describe(w['version'])}" for w in refused]
    )
    usable = [w for w in workers if w["status"] == WorkerStatus.ONLINE and not w["not_polling"]]
    pools = {(w["workspace_id"], w["network_id"]) for w in usable}
    stranded = [
        f"{w['name']} is {'not polling the gateway' if w['not_polling'] else w['status']}."
        for w in workers
        if (w["workspace_id"], w["network_id"]) not in pools
        and not (w["allow_shared"] and not w["network_id"] and (None, None) in pools)
    ]
    _fail_if_any(
        stranded,
        "No other worker can take over. Restart or resume it, or add one with `runlane worker invite`. "
        "If you need none there, delete it.",
    )
    if reason := site.snapshot.no_worker:
        raise Unhealthy(
            f"A run waits: {reason}. Start `runlane worker scan`, undrain one, or cancel the run."
        )
    return f"{len(usable)} online"


async def _check_work_queue(site: Installation) -> str:
    if site.snapshot.has_restore_pause:  # It also holds the alerts that would remind anybody of it.
        raise Unhealthy(
            "The database was restored. Review `runlane admin restored --list`, "
            "and then run `runlane admin restored --release`."
        )
    problems = [f"No queue worker takes the due items of {kind}." for kind in site.snapshot.unclaimed_kinds]
    _fail_if_any(problems, "Start `runlane worker queue` with their handlers (--app), or cancel them.")
    return "Every due item has a worker."


async def _check_sweeps(site: Installation) -> str:
    states = await asyncio.gather(*(read_schedule(site.temporal, sweep) for sweep in SWEEPS.values()))
    missing = [f"The sweep {each.sweep.name} has no schedule." for each in states if not each.exists]
    _fail_if_any(missing, "Restart `runlane admin serve core`.")
    paused = [f"The sweep {each.sweep.name} is paused ({each.note})." for each in states if each.is_paused]
    _fail_if_any(paused, "Unpause its schedule in Temporal.")
    failing = [f"The sweep {each.sweep.name} fails." for each in states if await _is_failing(site, each)]
    _fail_if_any(failing, "`runlane admin sweep run NAME` repeats it and shows the error.")
    return f"{len(states)} schedules"


async def _is_failing(site: Installation, state: SweepState) -> bool:
    """Forgive one failure if it would long outlast the outage that caused it, but not for a daily sweep."""
    is_failed = await has_failed(site.temporal, state)
    if is_failed and MINUTE < state.sweep.every < DAY:
        return await has_failed(site.temporal, replace(state, recent=state.recent[:-1]))
    return is_failed


async def _check_run_workflows(site: Installation) -> str:
    runs = site.snapshot.open_runs
    problems = await workflow_health.find_problems(site.temporal, list(runs))
    stuck = [
        f"{run_id}: {problem.describe(run_id)}"
        for run_id, problem in problems.items()
        if problem is not workflow_health.MISSING or runs[run_id] is not RunStatus.ACCEPTED
    ]
    _fail_if_any(stuck)
    return f"{'The oldest ' * (len(runs) == MAX_CHECKED_RUNS)}{len(runs)} open runs can progress."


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
    HealthCheck("queued commands", _check_commands, ("lanes", "core worker")),
    HealthCheck("gateway", _check_gateway, ("temporal",)),
    HealthCheck("scan workers", _check_scan_workers, ("api", "gateway")),
    HealthCheck("sweeps", _check_sweeps, ("core worker", "results worker", "s3")),
    HealthCheck("run workflows", _check_run_workflows, ("queued commands", "results worker", "s3")),
    HealthCheck("schedules", _check_schedules, ("queued commands",)),
    HealthCheck("feeds", _check_feeds, ("work queue", "sweeps")),
)


async def check_health(settings: Settings, temporal: Client) -> list[CheckResult]:
    """Run every check that applies. Without Temporal and Redis, these are the checks of the work queue.

    `temporal` may be a lazy client. The checks create and then delete two S3 objects.
    """
    is_queue_only = not (settings.temporal_address or settings.redis_url)
    return await evaluate(QUEUE_CHECKS if is_queue_only else HEALTH_CHECKS, Installation(settings, temporal))
