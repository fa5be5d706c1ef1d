"""Advice about the setup of PostgreSQL and Redis, once they have passed their health checks."""

from typing import Final

from api.health.model import CHECK_TIMEOUT_S, CheckLevel, CheckResult, HealthCheck, Unhealthy, evaluate
from runlane.bridge.bus import stream
from runlane.db.connection import open_connection
from runlane.maintenance.db_health import OpenTransaction, can_see_all_transactions, oldest_transaction
from runlane.settings import Settings
from runlane.work.workers import list_unlimited_workers

STREAM_ENTRY_BYTES: Final = 1024
"""A generous estimate of the memory that a typical event takes in Redis."""

LONG_TRANSACTION_S: Final = 300.0
"""Far longer than any Runlane statement, and long enough for many dead rows to accumulate."""

_TRANSACTION_CHECK: Final = "oldest transaction"


async def check_owner(settings: Settings) -> list[CheckResult]:
    """Check the role that migrates the database. A running process usually lacks its URL."""

    async def connect(url: str) -> str:
        async with open_connection(url, "runlane-doctor", CHECK_TIMEOUT_S) as conn:
            if await conn.fetchval("SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE rolname = user"):
                raise Unhealthy("The role must not bypass row-level security (BYPASSRLS).")
        return "connects"

    check = HealthCheck("postgres as owner", connect, remedy="Correct RUNLANE_DATABASE_URL.")
    return await evaluate([check], settings.database_url) if settings.database_url else []


async def check_postgres(settings: Settings) -> list[CheckResult]:
    """Check for long-running transactions."""
    async with open_connection(settings.database_system_url, "runlane-doctor", CHECK_TIMEOUT_S) as conn:
        oldest, all_visible = await oldest_transaction(conn), await can_see_all_transactions(conn)
    return [evaluate_transactions(oldest, has_hidden_sessions=not all_visible)]


async def check_worker_roles(settings: Settings) -> list[CheckResult]:
    """Name the workers of applications that connect as the system role instead of with a credential."""
    async with open_connection(settings.database_system_url, "runlane-doctor", CHECK_TIMEOUT_S) as conn:
        found = await list_unlimited_workers(conn)
    if not found:
        return []
    detail = (
        f"These workers can read and change every workspace, because they use the system role: "
        f"{', '.join(f'{worker} ({application})' for worker, application in found)}. Give them a credential "
        "from `runlane admin credential create`, and then change the system role's password."
    )
    return [CheckResult("worker credentials", CheckLevel.WARN, detail)]


async def check_redis(settings: Settings) -> list[CheckResult]:
    """Check that Redis persists its data and has room for the whole stream."""
    async with stream.open_client(settings.redis_url) as client:
        info = await client.info()
    usage, limit, checks = stream.memory_usage(info), int(info.get("maxmemory", 0)), []
    needed = stream.MAX_LENGTH * STREAM_ENTRY_BYTES
    if usage >= stream.HIGH_MEMORY_USAGE or 0 < limit < needed:
        detail = (
            f"{usage:.0%} of maxmemory ({limit >> 20} MiB) is used, and {stream.MAX_LENGTH} events need "
            f"about {needed >> 20} MiB, so the stream is trimmed early. Raise maxmemory."
        )
        checks.append(CheckResult("redis memory", CheckLevel.WARN, detail))
    if not info.get("aof_enabled"):
        detail = "Enable appendonly. Without it, a crash forces a slow refill of the stream from the outbox."
        checks.append(CheckResult("redis durability", CheckLevel.WARN, detail))
    return checks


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
