"""The log of an attempt: the end of what its handler logged and printed."""

from collections import deque
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

from runlane.core.json_values import clean_text
from runlane.core.redaction.scrub import scrub_text
from runlane.db.connection import Connection
from runlane.work.leases import claim_arrays
from runlane.work.model import ClaimRef

MAX_LOG_CHARS: Final = 32_000

_RECORD: Final = """
WITH held AS MATERIALIZED (
  SELECT r.* FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[]) AS r (workspace_id, id, token, log)
  JOIN work_items w ON w.workspace_id = r.workspace_id AND w.id = r.id
  ORDER BY w.id FOR NO KEY UPDATE OF w
)
UPDATE work_attempts a SET log = h.log
FROM held h WHERE a.workspace_id = h.workspace_id AND a.item_id = h.id AND a.token = h.token
"""


class AttemptLog:
    """The latest entries of a log that fit in `MAX_LOG_CHARS`. `count` includes the omitted ones."""

    def __init__(self) -> None:
        self.count = 0
        self._entries: deque[str] = deque()
        self._chars = 0

    def add(self, level: str, logger: str, message: str) -> None:
        self._entries.append(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {level} {logger:.200}: {message}\n")
        self.count, self._chars = self.count + 1, self._chars + len(self._entries[-1])
        while self._chars > MAX_LOG_CHARS:
            self._chars -= len(self._entries.popleft())

    def skip(self, count: int) -> None:
        """Count entries that were lost. The earlier ones are omitted too, so that the log has no gap."""
        self.count += count
        self._entries.clear()
        self._chars = 0

    def render(self) -> str:
        """Return the log as storable text, with credentials masked."""
        omitted = self.count - len(self._entries)
        note = f"({omitted} earlier entries are left out)\n" if omitted else ""
        text = scrub_text(note + "".join(self._entries))
        return clean_text(text, max_bytes=4 * len(text))


async def record_logs(conn: Connection, logs: Iterable[tuple[ClaimRef, AttemptLog]]) -> None:
    """Store the logs of attempts, even if the worker has lost their leases. Idempotent."""
    if texts := {ref: log.render() for ref, log in logs if log.count}:
        await conn.execute(_RECORD, *claim_arrays(list(texts)), list(texts.values()))
