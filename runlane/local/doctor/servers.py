"""Checks of PostgreSQL, Redis, S3 and the event bus."""

import asyncio
import hashlib
import secrets
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, suppress
from datetime import timedelta
from typing import Final

import asyncpg
import redis.exceptions

from runlane.bridge.bus import stream
from runlane.bridge.bus.checkpoints import LAGGING_AFTER_S, BusStatus, get_bus_status
from runlane.bridge.bus.stream import HIGH_MEMORY_USAGE, memory_usage
from runlane.clients.storage import CorruptObject, Storage, StorageRejected
from runlane.core import names
from runlane.core.errors import Unavailable
from runlane.db import connection as db
from runlane.db.connection import Connection
from runlane.db.errors import DRIVER_ERRORS
from runlane.knowledge.feeds.service import list_feeds, summarize
from runlane.local.doctor.results import CHECK_TIMEOUT_S, CheckLevel, CheckResult, describe_error
from runlane.maintenance import migrate
from runlane.maintenance.db_health import (
    MINIMUM_POSTGRES,
    OpenTransaction,
    can_see_all_transactions,
    describe_role,
    is_writable,
    oldest_transaction,
    probe_disk,
)
from runlane.settings import DIRECT_URL_REQUIRED, Settings, variable
from runlane.work.queries import find_unclaimed_kinds

MINIMUM_REDIS: Final = (7, 0)
STREAM_ENTRY_BYTES: Final = 1024
"""A generous estimate of the memory that a typical event takes in Redis."""
UNSET: Final = "is not set. Run this with the API's settings, as in its pod, or start `runlane up`."

LONG_TRANSACTION_S: Final = 300.0
"""Far longer than any Runlane statement, and long enough for many dead rows to accumulate."""

S3_TIMEOUT_S: Final = 30.0
"""Compose's S3 server delays uploads for about 20 s after it starts."""

_TRANSACTION_CHECK: Final = "oldest transaction"


def open_connection(url: str) -> AbstractAsyncContextManager[Connection]:
    return db.open_connection(url, "runlane-doctor", CHECK_TIMEOUT_S)


async def check_postgres(settings: Settings) -> list[CheckResult]:
    """Check PostgreSQL's version, the privileges of Runlane's roles, the schema revision and disk space."""
    # Only migrations connect as the owner, so a running process usually lacks its URL.
    owner = (
        [_check_role("owner", settings, "database_url", bypasses_rls=False)] if settings.database_url else []
    )
    roles = await asyncio.gather(
        *owner,
        _check_role("runlane_api", settings, "database_api_url", bypasses_rls=False),
        _check_role("runlane_system", settings, "database_system_url", bypasses_rls=True),
    )
    pooler = await _check_pooler(settings)
    return [*roles, *pooler, *await _check_schema(settings), *await _check_disk(settings)]


async def _check_pooler(settings: Settings) -> list[CheckResult]:
    if settings.database_direct_url:
        return [
            await _check_role("runlane_system (direct)", settings, "database_direct_url", bypasses_rls=True)
        ]
    with suppress(*DRIVER_ERRORS, ValueError):  # Reported by the check of the role.
        async with open_connection(settings.database_system_url) as connection:
            if await db.is_behind_pooler(connection):
                return [CheckResult("postgres pooler", CheckLevel.FAIL, DIRECT_URL_REQUIRED)]
    return []


async def check_redis(settings: Settings) -> list[CheckResult]:
    """Check that Redis is a single primary with persistence and without eviction."""
    if not settings.redis_url:
        return [CheckResult("redis", CheckLevel.FAIL, f"RUNLANE_REDIS_URL {UNSET}")]
    try:
        async with stream.open_client(settings.redis_url) as client:
            info = await client.info()
    except (redis.exceptions.RedisError, OSError) as error:
        detail = f"Cannot connect: {describe_error(error)} Check RUNLANE_REDIS_URL and the server."
        return [CheckResult("redis", CheckLevel.FAIL, detail)]
    fields = {str(name): str(value) for name, value in info.items()}
    return [*_evaluate_redis(fields), *_evaluate_memory(fields)]


async def check_s3(settings: Settings) -> list[CheckResult]:
    """Write, read and delete a test object."""
    if not settings.s3_endpoint:
        return [CheckResult("s3", CheckLevel.FAIL, f"RUNLANE_S3_ENDPOINT {UNSET}")]
    try:
        for bucket in (names.RESULTS_BUCKET, names.SCREENSHOTS_BUCKET):
            await _round_trip(Storage(settings.storage, bucket, timeout_s=S3_TIMEOUT_S))
    except (Unavailable, CorruptObject) as error:
        detail = f"{settings.s3_endpoint}: {describe_error(error)}"
        if not isinstance(error, StorageRejected):  # This error's message already includes a remedy.
            detail += " Check RUNLANE_S3_ENDPOINT and the server."
        return [CheckResult("s3", CheckLevel.FAIL, detail)]
    return [CheckResult("s3", CheckLevel.OK, f"Objects can be stored at {settings.s3_endpoint}")]


async def _check_role(name: str, settings: Settings, field: str, *, bypasses_rls: bool) -> CheckResult:
    title = f"postgres as {name}"
    if not (url := getattr(settings, field)):
        return CheckResult(title, CheckLevel.FAIL, f"{variable(field)} {UNSET}")
    try:
        async with open_connection(url) as connection:
            role, can_write = await describe_role(connection), await is_writable(connection)
    except (*DRIVER_ERRORS, ValueError) as error:
        detail = f"Cannot connect: {describe_error(error)} Check {variable(field)} and the server."
        return CheckResult(title, CheckLevel.FAIL, detail)
    if not can_write:
        detail = "The server is read-only. Finish the failover, or point the URL at the primary."
        return CheckResult(title, CheckLevel.FAIL, detail)
    if role.server_major < MINIMUM_POSTGRES:
        return CheckResult(
            title, CheckLevel.FAIL, f"Upgrade PostgreSQL {role.server_major} to {MINIMUM_POSTGRES}+."
        )
    if role.bypasses_rls != bypasses_rls:
        requirement = "must" if bypasses_rls else "must not"
        return CheckResult(
            title, CheckLevel.FAIL, f"The role {requirement} bypass row-level security (BYPASSRLS)."
        )
    return CheckResult(title, CheckLevel.OK, role.server_version)


async def _check_schema(settings: Settings) -> list[CheckResult]:
    field = "database_url" if settings.database_url else "database_system_url"
    if not (url := getattr(settings, field)):
        return []
    head = migrate.head()
    try:
        async with open_connection(url) as connection:
            revision = await migrate.get_revision(connection)
    except (*DRIVER_ERRORS, ValueError) as error:
        detail = f"Cannot read the revision: {describe_error(error)} Check {variable(field)} and the server."
        return [CheckResult("schema", CheckLevel.FAIL, detail)]
    if revision is None:
        return [CheckResult("schema", CheckLevel.FAIL, "The database is empty. Run `runlane admin migrate`.")]
    if migrate.is_behind(revision):
        return [
            CheckResult(
                "schema",
                CheckLevel.FAIL,
                f"Found revision {revision}, expected {head}. Run `runlane admin migrate`.",
            )
        ]
    if revision != head:
        detail = f"Revision {revision} is from another version, as after a rollback. This one has {head}."
        return [CheckResult("schema", CheckLevel.WARN, detail)]
    return [CheckResult("schema", CheckLevel.OK, f"at {head}")]


async def _check_disk(settings: Settings) -> list[CheckResult]:
    if not (url := settings.database_url or settings.database_system_url):
        return []
    try:
        async with open_connection(url) as connection:
            await probe_disk(connection)
    except asyncpg.DiskFullError as error:
        detail = f"The disk is full. Work resumes once you add space. PostgreSQL reports: {error.args[0]}"
        return [CheckResult("postgres disk", CheckLevel.FAIL, detail)]
    except (*DRIVER_ERRORS, ValueError):
        return []  # Reported for the role or the schema.
    return [CheckResult("postgres disk", CheckLevel.OK, "accepts new data")]


def _evaluate_memory(info: Mapping[str, str]) -> list[CheckResult]:
    usage, limit = memory_usage(info), int(info.get("maxmemory", 0))
    needed = stream.MAX_LENGTH * STREAM_ENTRY_BYTES
    used = f"{usage:.0%} of maxmemory ({limit >> 20} MiB) is used"
    if usage >= 1:
        return [
            CheckResult(
                "redis memory", CheckLevel.FAIL, f"{used}, so events wait in the outbox. Raise maxmemory."
            )
        ]
    if usage >= HIGH_MEMORY_USAGE or 0 < limit < needed:
        detail = (
            f"{used}, and {stream.MAX_LENGTH} events need about {needed >> 20} MiB, so the stream is trimmed "
            "early. Raise maxmemory."
        )
        return [CheckResult("redis memory", CheckLevel.WARN, detail)]
    return []


def _evaluate_redis(info: Mapping[str, str]) -> list[CheckResult]:
    version = info.get("valkey_version") or info.get("redis_version", "0")
    compatible = tuple(int(part) for part in info.get("redis_version", "0.0").split(".")[:2])
    problems = {
        "redis cluster": (info.get("cluster_enabled") == "1", "Redis Cluster is not supported."),
        "redis role": (info.get("role") != "master", "This server is a replica. Connect to the primary."),
        "redis version": (
            compatible < MINIMUM_REDIS,
            f"Upgrade Redis {version} to {'.'.join(map(str, MINIMUM_REDIS))} or later.",
        ),
        "redis memory": (
            info.get("maxmemory_policy") != "noeviction",
            f"maxmemory-policy {info.get('maxmemory_policy')} may evict events. Set it to noeviction.",
        ),
    }
    checks = [
        CheckResult(name, CheckLevel.FAIL, detail) for name, (failed, detail) in problems.items() if failed
    ]
    if info.get("aof_enabled") != "1":
        detail = "Enable appendonly. Without it, a crash forces a slow refill of the stream from the outbox."
        checks.append(CheckResult("redis durability", CheckLevel.WARN, detail))
    return checks or [CheckResult("redis", CheckLevel.OK, f"version {version}, noeviction, append-only file")]


async def _round_trip(storage: Storage) -> None:
    key, body = f"doctor/{secrets.token_hex(8)}", b"runlane doctor"
    await storage.put(key, body)
    try:
        await storage.load(key, size_bytes=len(body), sha256=hashlib.sha256(body).digest())
    finally:
        await storage.discard([key])


async def check_bus(settings: Settings) -> list[CheckResult]:
    """Check for unpublished events and lagging lanes. Skipped if PostgreSQL is unreachable."""
    if not settings.database_system_url:
        return []
    try:
        async with open_connection(settings.database_system_url) as connection:
            bus = await get_bus_status(connection)
    except (*DRIVER_ERRORS, ValueError):
        return []  # Reported by check_postgres.
    return [evaluate_bus(bus)]


def evaluate_bus(bus: BusStatus) -> CheckResult:
    problems = []
    if bus.oldest_unpublished_s > LAGGING_AFTER_S:
        backlog = f"{bus.unpublished} events are unpublished, the oldest for"
        problems.append(f"{backlog} {bus.oldest_unpublished_s:.0f} s")
    problems += [
        f"lane {lane.lane} is {lane.health}, {lane.lag_events} events behind"
        for lane in bus.lanes
        if lane.health != "ok"
    ]
    if problems:
        return CheckResult(
            "event bus", CheckLevel.WARN, f"{'; '.join(problems)}. See `runlane admin lane status`."
        )
    return CheckResult("event bus", CheckLevel.OK, f"{len(bus.lanes)} lanes, {bus.last_seq} events")


async def check_work_queue(settings: Settings) -> list[CheckResult]:
    """Check whether the work queue holds overdue tasks that no worker has taken.

    Skipped if PostgreSQL is unreachable.
    """
    if not settings.database_system_url:
        return []
    try:
        async with open_connection(settings.database_system_url) as connection:
            kinds = await find_unclaimed_kinds(connection, timedelta(minutes=1))
    except (*DRIVER_ERRORS, ValueError):
        return []  # Reported by check_postgres.
    if not kinds:
        return [CheckResult("work queue", CheckLevel.OK, "no overdue items")]
    detail = (
        f"Items of {', '.join(kinds[:10])} have been due for over a minute, and none is running. "
        "Check that a queue worker has their handlers (--app) and free slots, and read its log."
    )
    return [CheckResult("work queue", CheckLevel.WARN, detail)]


async def check_feeds(settings: Settings) -> list[CheckResult]:
    """Check whether a load of public CVE data has failed. Skipped if PostgreSQL is unreachable."""
    if not settings.database_system_url:
        return []
    try:
        async with open_connection(settings.database_system_url) as connection:
            feeds = await list_feeds(connection)
    except (*DRIVER_ERRORS, ValueError):
        return []  # Reported by check_postgres.
    if errors := [f"{feed.name}: {feed.error}" for feed in feeds if feed.status == "failed"]:
        return [CheckResult("optional CVE data", CheckLevel.WARN, "\n".join(errors))]
    return [CheckResult("optional CVE data", CheckLevel.OK, summarize(feeds))]


async def check_transactions(settings: Settings) -> list[CheckResult]:
    """Check for long-running transactions. Skipped if PostgreSQL is unreachable."""
    if not settings.database_system_url:
        return []
    try:
        async with open_connection(settings.database_system_url) as connection:
            oldest, all_visible = (
                await oldest_transaction(connection),
                await can_see_all_transactions(connection),
            )
    except (*DRIVER_ERRORS, ValueError):
        return []  # Reported by check_postgres.
    return [evaluate_transactions(oldest, has_hidden_sessions=not all_visible)]


def evaluate_transactions(oldest: OpenTransaction | None, *, has_hidden_sessions: bool) -> CheckResult:
    if oldest is not None and oldest.open_s >= LONG_TRANSACTION_S:
        detail = (
            f"A database transaction has been open for {oldest.open_s / 60:.0f} min: {oldest.description}. "
            "It slows down the dispatch of jobs."
        )
        return CheckResult(_TRANSACTION_CHECK, CheckLevel.WARN, detail)
    if has_hidden_sessions:
        detail = "Other roles' transactions are hidden. GRANT pg_read_all_stats to the system role."
        return CheckResult(_TRANSACTION_CHECK, CheckLevel.WARN, detail)
    return CheckResult(
        _TRANSACTION_CHECK, CheckLevel.OK, "none" if oldest is None else f"{oldest.open_s:.0f} s"
    )
