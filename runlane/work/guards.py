from typing import Final

from runlane.db.status_guards import source_statuses_sql
from runlane.work.states import WORK_ITEMS, WorkVerb


def work_may(verb: WorkVerb, alias: str = "work_items") -> str:
    """`work_items.status IN (...)`: the states from which a work item may take `verb`."""
    return f"{alias}.status IN ({source_statuses_sql(WORK_ITEMS, verb)})"


def found_work_may(verb: WorkVerb) -> str:
    """The same of an item `w` that is found by its id, spelt so that no index of states can serve it.

    By the statistics of an idle queue, such an index is the shortest way to an item, through all its backlog.
    """
    return f"coalesce({work_may(verb, 'w')}, false)"


RUNNABLE_WORK: Final = "w.ended_at IS NULL AND w.lease_expires_at IS NULL AND w.open_deps = 0"
RUNNING_WORK: Final = "w.lease_expires_at IS NOT NULL"
"""Likewise of work items `w`, as in the indexes work_items_runnable and work_items_leases."""
