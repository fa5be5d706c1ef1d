"""The append-only audit log, which has one row per audited event, and its archive format."""

import gzip
import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

import orjson

from runlane.bridge.events import EVENT_POLICY, BusEvent, Severity
from runlane.core.errors import Defect
from runlane.core.offload import run_in_thread
from runlane.core.redaction.event_data import RedactionStage, scrub_data
from runlane.db import query
from runlane.db.connection import Connection, encode_json

MAX_ARCHIVE_EVENTS: Final = 10_000
"""Maximum number of events in one archive."""

FORMAT: Final = "runlane.audit/1"


@dataclass(frozen=True, slots=True)
class AuditEventRow:
    audit_id: int
    workspace_id: UUID
    event_id: UUID
    bus_seq: int
    type: str
    subject: str
    actor_id: str | None
    actor_type: str | None
    outcome: str | None
    severity: str
    data: dict[str, object]
    occurred_at: datetime
    recorded_at: datetime
    actor_issuers: str | None = None


@dataclass(frozen=True, slots=True)
class AuditArchive:
    """A batch of audit events as gzipped JSON Lines (`body`), with its SHA-256 digest and a manifest."""

    first_id: int
    last_id: int
    key: str
    body: bytes
    sha256: bytes
    manifest_key: str
    manifest: bytes


def build_archive(rows: Sequence[AuditEventRow]) -> AuditArchive:
    """Build an archive from one or more `audit_events` rows, ordered by id.

    The output is deterministic, so writing an archive again after a crash is harmless.
    """
    if not rows:
        raise Defect("Cannot write an audit log archive that contains no events.")
    first, last = rows[0], rows[-1]
    first_id, last_id = first.audit_id, last.audit_id
    lines = b"".join(orjson.dumps(row, default=str) + b"\n" for row in rows)
    body = gzip.compress(lines, mtime=0)
    digest = hashlib.sha256(body).digest()
    name = f"{first.recorded_at:%Y/%m/%d}/{first_id:020d}-{last_id:020d}"
    manifest = {
        "format": FORMAT,
        "object": f"{name}.ndjson.gz",
        "events": len(rows),
        "first_id": first_id,
        "last_id": last_id,
        "first_recorded_at": first.recorded_at,
        "last_recorded_at": last.recorded_at,
        "size_bytes": len(body),
        "sha256": digest.hex(),
    }
    return AuditArchive(
        first_id=first_id,
        last_id=last_id,
        key=f"{name}.ndjson.gz",
        body=body,
        sha256=digest,
        manifest_key=f"{name}.manifest.json",
        manifest=orjson.dumps(manifest, option=orjson.OPT_INDENT_2),
    )


_APPEND: Final = """
INSERT INTO audit_events
  (workspace_id, event_id, bus_seq, type, subject, actor_id, actor_type, outcome, severity, data, occurred_at,
   actor_issuers)
SELECT e.workspace_id, e.event_id, e.bus_seq, e.type, e.subject, e.actor_id, e.actor_type, e.outcome,
       e.severity, e.data::jsonb, e.occurred_at, e.actor_issuers
FROM unnest($workspace_id::uuid[], $event_id::uuid[], $bus_seq::bigint[], $type::text[], $subject::text[],
            $actor_id::text[], $actor_type::text[], $outcome::text[], $severity::text[], $data::text[],
            $occurred_at::timestamptz[], $actor_issuers::text[])
  AS e (workspace_id, event_id, bus_seq, type, subject, actor_id, actor_type, outcome, severity, data,
        occurred_at, actor_issuers)
ORDER BY e.bus_seq
ON CONFLICT (event_id) DO NOTHING
"""


async def append(conn: Connection, events: Sequence[BusEvent]) -> None:
    """Append events to the audit log, ignoring those that are already in it.

    Any credentials in the events' data are redacted.
    """
    # Redaction is needed here because a program other than Runlane may have written to the Redis stream.
    envelopes = [event.envelope for event in events]
    data = await run_in_thread(
        "audit", lambda: [encode_json(scrub_data(e.data, RedactionStage.AUDIT)) for e in envelopes]
    )
    await query.execute(
        conn,
        _APPEND,
        workspace_id=[e.workspace_id for e in envelopes],
        event_id=[e.id for e in envelopes],
        bus_seq=[event.sequence for event in events],
        type=[e.type for e in envelopes],
        subject=[e.subject for e in envelopes],
        actor_id=[e.attributes.get("actorid") for e in envelopes],
        actor_type=[e.attributes.get("actortype") for e in envelopes],
        outcome=[e.attributes.get("outcome") for e in envelopes],
        severity=[_severity(event).value for event in events],
        data=data,
        occurred_at=[event.time for event in events],
        actor_issuers=[e.attributes.get("actorissuers") for e in envelopes],
    )


def _severity(event: BusEvent) -> Severity:
    policy = EVENT_POLICY.get(event.envelope.type)
    return policy.severity if policy else Severity.NONE
