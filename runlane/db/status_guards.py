"""SQL conditions on status columns."""

from enum import StrEnum

from sqlalchemy import FromClause

from runlane.db.query import Condition, inline


def status_in(table: FromClause, *statuses: StrEnum) -> Condition:
    """Build the condition `table.status IN (...)`.

    The statuses are written as constants instead of parameters, so that cached query plans can use partial
    indexes on the status column.
    """
    return table.c.status.in_([inline(status) for status in statuses])
