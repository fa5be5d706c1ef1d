"""Checks of the work queue's rows against the handlers' execution log."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from uuid import UUID

from runlane.db.connection import Pool
from tests.chaos.work_kinds import EXECUTION_LOG

_NOT_DONE_ONCE: Final = """
SELECT w.id FROM work_items w
LEFT JOIN work_attempts a ON a.workspace_id = w.workspace_id AND a.item_id = w.id AND a.outcome = 'done'
GROUP BY w.workspace_id, w.id HAVING w.status <> 'done' OR w.failures > 0 OR count(a.attempt) <> 1
"""

_RECLAIMED_FROM_LIVE_WORKERS: Final = """
SELECT item_id FROM work_attempts WHERE outcome <> 'done' AND worker <> ALL($1::text[])
"""


@dataclass(frozen=True, slots=True)
class LogEntry:
    event: str
    item_id: UUID
    attempt: int
    worker_pid: int


def read_execution_log(folder: Path) -> list[LogEntry]:
    lines = map(str.split, (folder / EXECUTION_LOG).read_text().split("\n")[:-1])
    return [LogEntry(event, UUID(item), int(attempt), int(pid)) for event, item, attempt, pid in lines]


async def check_work(pool: Pool, executions: Sequence[LogEntry], killed: Collection[str]) -> list[str]:
    """Describe each violated guarantee. `killed` holds the names of the killed workers."""
    edges = await pool.fetch("SELECT item_id, dep_id FROM work_item_edges")
    done = await pool.fetch("SELECT item_id, attempt FROM work_attempts WHERE outcome = 'done'")
    starts = Counter((entry.item_id, entry.attempt) for entry in executions if entry.event == "begin")
    ended = {(entry.item_id, entry.attempt) for entry in executions if entry.event == "end"}
    first = {entry.item_id: index for index, entry in reversed(list(enumerate(executions)))}
    last = {entry.item_id: index for index, entry in enumerate(executions)}
    never = len(executions)
    expired = await pool.fetch("SELECT worker FROM work_attempts WHERE outcome = 'expired'")
    offenders: dict[str, Sequence[object]] = {
        "not completed exactly once without failures": await pool.fetch(_NOT_DONE_ONCE),
        "reclaimed from a live worker": await pool.fetch(_RECLAIMED_FROM_LIVE_WORKERS, list(killed)),
        "killed while idle": sorted(set(killed) - {row["worker"] for row in expired}),
        "executed concurrently": [entry for entry in executions if entry.event == "twice"],
        "started twice under one lease": [attempt for attempt, times in starts.items() if times > 1],
        "done although the handler did not finish": [row for row in done if tuple(row) not in ended],
        "started before a dependency finished": [
            item for item, dep in edges if first.get(item, never) < last.get(dep, never)
        ],
    }
    return [f"{len(examples)} {label}: {examples[:3]}" for label, examples in offenders.items() if examples]
