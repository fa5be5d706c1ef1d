"""Stores the seeds from which `runlane_sdk._engine.message_keys` derives a loop's idempotency keys.

A message's seed depends only on what its sender has said, and on how often that was accepted as new. So it is
the same when the message arrives again after a restore, even if another message has started the loop.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.registry.runs.lookups import LockedRun
from runlane_sdk._engine.job_specs import derive_seed
from runlane_sdk._engine.message_keys import combine_seeds, plan_caused_seeds
from runlane_sdk._engine.step_graph import Step

_READ_COUNT: Final = "SELECT accepted FROM message_counts WHERE workspace_id = $1 AND digest = $2"
_COUNT: Final = """
INSERT INTO message_counts AS c (workspace_id, digest, accepted) VALUES ($1, $2, 1)
ON CONFLICT (workspace_id, digest) DO UPDATE SET accepted = c.accepted + 1 RETURNING accepted
"""

_RECEIVED: Final = """
SELECT step_id, coalesce(key_seed, run_id) FROM run_steps WHERE run_id = $1 AND received IS NOT NULL
"""

# A step that has begun in an earlier run keeps its key, unless it began for another message of this step.
_RESEED: Final = """
WITH run AS (
  UPDATE job_histories SET message_seed = $message_seed WHERE id = $run_id RETURNING earlier_runs
)
UPDATE run_steps s SET key_seed = k.seed
FROM run, unnest($step_ids::text[], $seeds::uuid[]) AS k (step_id, seed)
WHERE s.run_id = $run_id AND s.step_id = k.step_id AND (s.step_id = $receiver OR NOT EXISTS (
  SELECT FROM run_steps earlier
  JOIN run_steps receiver ON receiver.run_id = earlier.run_id AND receiver.step_id = $receiver
  WHERE earlier.run_id = ANY (run.earlier_runs) AND earlier.step_id = s.step_id
    AND earlier.opened_at IS NOT NULL AND receiver.received IS NULL
    AND coalesce(earlier.key_seed, earlier.run_id) = coalesce(s.key_seed, s.run_id)))
"""


@dataclass(frozen=True, slots=True)
class MessageName:
    """What a sender has said to name a message."""

    workspace_id: UUID
    recipient: UUID
    step_id: str
    key: str

    @classmethod
    def for_key(cls, workspace_id: UUID, workflow: str, run_key: str, step_id: str, key: str) -> MessageName:
        return cls(workspace_id, derive_seed(derive_seed(workspace_id, workflow), run_key), step_id, key)

    @classmethod
    def for_run(cls, run: LockedRun, step_id: str, key: str) -> MessageName:
        if run.key:
            return cls.for_key(run.workspace_id, str(run.definition["name"]), run.key, step_id, key)
        return cls(run.workspace_id, run.key_seed or run.chain_id or run.id, step_id, key)

    @property
    def digest(self) -> UUID:
        return derive_seed(self.recipient, self.step_id, self.key)


async def accept(conn: Connection, name: MessageName) -> UUID:
    """Count a message as new, and return its `sent_values.key_seed`."""
    return derive_seed(name.digest, await conn.fetchval(_COUNT, name.workspace_id, name.digest))


async def predict(conn: Connection, name: MessageName) -> UUID:
    """Return what `accept` will, without counting the message."""
    count = await conn.fetchval(_READ_COUNT, name.workspace_id, name.digest) or 0
    return derive_seed(name.digest, count + 1)


async def reseed_steps(
    conn: Connection, run_id: UUID, steps: Sequence[Step], step_id: str, seed: UUID
) -> None:
    """Let a locked run's keys follow the message that its `receive` step has just taken."""
    seeds = {row[0]: row[1] for row in await conn.fetch(_RECEIVED, run_id)} | {step_id: seed}
    changed = plan_caused_seeds(steps, step_id, seeds) | {step_id: seed}
    await query.execute(
        conn,
        _RESEED,
        run_id=run_id,
        receiver=step_id,
        message_seed=combine_seeds(seeds.values()),
        step_ids=list(changed),
        seeds=list(changed.values()),
    )
