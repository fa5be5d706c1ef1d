from typing import Final

from runlane.db.errors import DRIVER_ERRORS
from runlane.doctor.results import Check, Level
from runlane.doctor.servers import connect
from runlane.maintenance.db_health import OpenTransaction, oldest_transaction, sees_all
from runlane.settings import Settings

LONG_S: Final = 300.0
"""Far longer than any Runlane statement, and long enough for many dead rows to accumulate."""

_TRANSACTION_CHECK: Final = "oldest transaction"


async def check_transactions(settings: Settings) -> list[Check]:
    """Check for long-running transactions. Skipped if PostgreSQL is unreachable."""
    if not settings.database_system_url:
        return []
    try:
        async with connect(settings.database_system_url) as connection:
            oldest, sees = await oldest_transaction(connection), await sees_all(connection)
    except (*DRIVER_ERRORS, ValueError):
        return []  # Reported by check_postgres.
    return [judge(oldest, is_blind=not sees)]


def judge(oldest: OpenTransaction | None, *, is_blind: bool) -> Check:
    if oldest is not None and oldest.open_s >= LONG_S:
        detail = f"Open for {oldest.open_s / 60:.0f} min: {oldest.who}. It blocks vacuum and slows dispatch."
        return Check(_TRANSACTION_CHECK, Level.WARN, detail)
    if is_blind:
        detail = "Other roles' transactions are hidden. GRANT pg_read_all_stats to the system role."
        return Check(_TRANSACTION_CHECK, Level.WARN, detail)
    return Check(_TRANSACTION_CHECK, Level.OK, "none" if oldest is None else f"{oldest.open_s:.0f} s")
