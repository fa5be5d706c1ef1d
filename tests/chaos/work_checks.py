"""What must be true after a storm over the work queue: by the diary of the handlers, and by the rows."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from uuid import UUID

from runlane.db.connection import Pool
from tests.chaos.work_kinds import DIARY

_NOT_DONE_ONCE: Final = """
SELECT w.id FROM work_items w
LEFT JOIN work_attempts a ON a.workspace_id = w.workspace_id AND a.item_id = w.id AND a.outcome = 'done'
GROUP BY w.workspace_id, w.id HAVING w.status <> 'done' OR w.failures > 0 OR count(a.attempt) <> 1
"""

_TAKEN_FROM_THE_LIVING: Final = """
SELECT item_id FROM work_attempts WHERE outcome <> 'done' AND worker <> ALL($1::text[])
"""


@dataclass(frozen=True, slots=True)
class Note:
    """A line of the diary."""

    word: str
    item_id: UUID
    attempt: int
    worker_pid: int


def read_diary(folder: Path) -> list[Note]:
    """What handlers have noted so far, in order."""
    lines = map(str.split, (folder / DIARY).read_text().split("\n")[:-1])
    return [Note(word, UUID(item), int(attempt), int(pid)) for word, item, attempt, pid in lines]


async def work_faults(pool: Pool, diary: Sequence[Note], killed: Collection[str]) -> list[str]:
    """A sentence for each promise that is broken. `killed`: names of the workers that were."""
    edges = await pool.fetch("SELECT item_id, dep_id FROM work_item_edges")
    done = await pool.fetch("SELECT item_id, attempt FROM work_attempts WHERE outcome = 'done'")
    begun = Counter((note.item_id, note.attempt) for note in diary if note.word == "begin")
    ended = {(note.item_id, note.attempt) for note in diary if note.word == "end"}
    first = {note.item_id: place for place, note in reversed(list(enumerate(diary)))}
    last = {note.item_id: place for place, note in enumerate(diary)}
    never = len(diary)
    losers = await pool.fetch("SELECT worker FROM work_attempts WHERE outcome = 'expired'")
    offenders: dict[str, Sequence[object]] = {
        "not done once and uncharged": await pool.fetch(_NOT_DONE_ONCE),
        "taken from a worker that lived": await pool.fetch(_TAKEN_FROM_THE_LIVING, list(killed)),
        "killed with nothing in hand": sorted(set(killed) - {row["worker"] for row in losers}),
        "worked on by two at once": [note for note in diary if note.word == "twice"],
        "begun twice under one lease": [each for each, times in begun.items() if times > 1],
        "done without the end of a handler": [row for row in done if tuple(row) not in ended],
        "begun before a dependency had ended": [
            item for item, dep in edges if first.get(item, never) < last.get(dep, never)
        ],
    }
    return [f"{len(found)} {what}: {found[:3]}" for what, found in offenders.items() if found]
