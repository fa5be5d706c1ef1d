from typing import Final

from runlane.work.states import WORK_ITEMS, WorkVerb


def allows_sql(verb: WorkVerb, alias: str = "work_items") -> str:
    """Return a SQL condition that matches the statuses that allow `verb`."""
    statuses = ", ".join(f"'{status}'" for status in WORK_ITEMS.source_statuses(verb))
    return f"{alias}.status IN ({statuses})"


def row_allows_sql(verb: WorkVerb) -> str:
    """Return `allows_sql` for an item `w` that is looked up by id, in a form that cannot use an index.

    With the statistics of an idle queue, the planner would prefer a status index and scan the whole backlog.
    """
    return f"coalesce({allows_sql(verb, 'w')}, false)"


RUNNABLE_WORK: Final = "w.ended_at IS NULL AND w.lease_expires_at IS NULL AND w.open_deps = 0"
RUNNING_WORK: Final = "w.lease_expires_at IS NOT NULL"
"""Conditions on `w` that match the partial indexes work_items_runnable and work_items_leases."""
