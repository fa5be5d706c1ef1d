"""The limit on guesses, which is counted separately for each password, second factor and session."""

from datetime import timedelta
from typing import Final, NoReturn

from sqlalchemy import Table, case, func, true, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Unauthenticated
from runlane.db import query
from runlane.db.connection import Pool, Record

MAX_FAILURES: Final = 5
"""Consecutive failures that block a credential, for a minute and twice as long after each further one."""
MAX_BLOCK: Final = timedelta(minutes=15)
SUCCEEDED: Final = {"failures": 0, "blocked_until": None}
"""The column values that end a series of failures."""


async def begin_attempt(pool: Pool, table: Table, condition: query.Condition) -> Record | None:
    """Return a credential's row with the database's time as `now`, or None if it is missing or blocked.

    An attempt counts as a failure until it succeeds, so concurrent guesses cannot exceed the limit.
    """
    failures, now = table.c.failures + 1, query.clock_timestamp()
    block_s = func.least(60 * func.power(2, func.least(failures - MAX_FAILURES, 10)), MAX_BLOCK.seconds)
    blocked_until = case((failures >= MAX_FAILURES, now + func.make_interval(0, 0, 0, 0, 0, 0, block_s)))
    statement = update(table).where(condition, func.coalesce(table.c.blocked_until <= now, true()))
    statement = statement.values(failures=failures, blocked_until=blocked_until)
    return await pool.fetchrow(*query.to_sql(statement.returning(table, now.label("now"))))


async def fail_attempt(pool: Pool, row: Record | None, name: str) -> NoReturn:
    """Audit the attempt if `begin_attempt` returned a `row`. Raise `sign_in.invalid`, whatever the cause."""
    if row:
        subject = names.member_subject(row["member_id"])
        entry = AuditEntry(AuditAction.MEMBER_SIGN_IN_FAILED, row["workspace_id"], subject, None, value=name)
        async with pool.acquire() as conn, conn.transaction():
            await record_audit(conn, AuditContext(), entry)
    raise Unauthenticated(
        f"The name, password or code is incorrect. Each code works once. After {MAX_FAILURES} failures in a "
        f"row, wait up to {MAX_BLOCK.seconds // 60} minutes.",
        code="sign_in.invalid",
    )
