"""Publishing of an application's own events, which come from a task's `emit` or from `POST /v1/events`.

A task's follow-up that starts a workflow waits in the same queue as the runs of those events.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Actor, envelope
from runlane.bridge.events.filters import EventFacts
from runlane.bridge.events.payloads.automation import TriggerStopped
from runlane.bridge.events.payloads.work import ApplicationEmitted
from runlane.core.errors import Invalid
from runlane.core.names import FOLLOW_UP
from runlane.db.connection import Connection, encode_json
from runlane.work import triggers
from runlane.work.chains import HOP_LIMIT, MAX_EVENT_HOPS, NEW_CHAIN, Chain, list_suppliers, report_stop
from runlane.work.model import keep_floats
from runlane_sdk.event_filter import EMITTED_PREFIX

# `runlane.registry.automation.event_runs` starts the runs, in the order of these rows.
_QUEUE_RUNS: Final = """
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, event_id, input, supplied_by)
SELECT d.workspace_id, d.id, $4, e.name, e.id, e.data::jsonb, $5::text[]
FROM unnest($2::text[], $3::text[], $6::uuid[]) WITH ORDINALITY AS e (name, data, id, ordinal)
JOIN workflow_definitions d ON d.workspace_id = $1 AND d.deleted_at IS NULL AND d.body ? 'on'
  AND (d.body -> 'on' ? e.name
       OR d.body -> 'on' @> jsonb_build_array(jsonb_build_object('types', jsonb_build_array(e.name))))
ORDER BY e.ordinal
"""

# A workflow that a release has removed keeps its follow-ups, as it keeps its events.
_FIND_WORKFLOWS: Final = """
SELECT DISTINCT ON (name) name, id FROM workflow_definitions
WHERE workspace_id = $1 AND name = ANY ($2::text[]) AND (deleted_at IS NULL OR release IS NOT NULL)
ORDER BY name, deleted_at DESC NULLS FIRST
"""
_QUEUE_FOLLOW_UPS: Final = f"""
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, input, supplied_by)
SELECT $1, f.definition_id, $4, '{FOLLOW_UP}', f.start::jsonb, $5::text[]
FROM unnest($2::uuid[], $3::text[]) WITH ORDINALITY AS f (definition_id, start, ordinal) ORDER BY f.ordinal
"""  # noqa: S608


async def queue_runs(
    conn: Connection, workspace_id: UUID, starts: Sequence[tuple[str, object]], emitter: Chain
) -> None:
    """Queue a run for each workflow's name and `RunStart`, or raise `definition.unknown`."""
    names = {name for name, _ in starts}
    found = {row["name"]: row["id"] for row in await conn.fetch(_FIND_WORKFLOWS, workspace_id, list(names))}
    if unknown := names - found.keys():
        detail = (
            f"The follow-up workflow {min(unknown)!r} is not registered in this workspace. Import its module "
            "in a worker of the workspace."
        )
        raise Invalid(detail, code="definition.unknown")
    await conn.execute(
        _QUEUE_FOLLOW_UPS,
        workspace_id,
        [found[name] for name, _ in starts],
        [keep_floats(encode_json(start)) for _, start in starts],
        emitter.hops + 1,
        await list_suppliers(conn, workspace_id, emitter),
    )


async def publish(
    conn: Connection,
    workspace_id: UUID,
    subject: str,
    payloads: Sequence[ApplicationEmitted],
    actor: Actor | None = None,
    traceparent: str = "",
    emitter: Chain = NEW_CHAIN,
) -> list[UUID]:
    """Publish redacted events, queue their tasks and runs with the original data, and return the ids.

    The ids are derived from `subject`, so use each subject only once. `traceparent` is a task's trace, and
    `emitter` the chain that the events continue.

    Raises:
        Invalid: `event.name` if redaction would mask a name, so that no filter could select it.
    """
    # `outbox.insert` needs a transaction that already has an id.
    now = await conn.fetchval("SELECT clock_timestamp(), pg_current_xact_id()::text")
    redacted, originals, hops = [], [], emitter.hops + 1
    for index, payload in enumerate(payloads):
        leaf = EVENT_CATALOG.application.emitted
        event = envelope(
            leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=index, hops=hops, actor=actor
        )
        if event.data["name"] != payload.name:
            detail = "The event's name looks like a credential. Use words and dots, such as `invoice.paid`."
            raise Invalid(detail, code="event.name", fields={"name": detail})
        if traceparent:
            event = event._replace(attributes={**event.attributes, "traceparent": traceparent})
        original = event._replace(data=payload.model_dump(mode="json"))
        redacted.append(event)
        originals.append(triggers.TaskEvent(original, now, EventFacts.of(original)))
    await outbox.insert(conn, redacted)
    # The bus holds only redacted data, so tasks and runs cannot get these events from it.
    names = [f"{EMITTED_PREFIX}{each.name}" for each in payloads]
    data = [keep_floats(encode_json(each.envelope.data["data"])) for each in originals]
    suppliers = await list_suppliers(conn, workspace_id, emitter)
    ids = [event.id for event in redacted]
    await conn.execute(_QUEUE_RUNS, workspace_id, names, data, hops, suppliers, ids)
    if hops <= MAX_EVENT_HOPS:
        await triggers.enqueue_for_events(conn, originals, emitter=emitter)
    else:
        for each, kind in await triggers.match_events(conn, originals):
            cause, ordinal = each.facts.patterns[-1], f"{each.envelope.id}/{kind.name}"
            stopped = TriggerStopped(
                definition_id=None,
                name=kind.name,
                cause=cause,
                reason=HOP_LIMIT,
                events=1,
                targets=0,
                run_id=None,
            )
            await report_stop(conn, workspace_id, stopped, subject=subject, ordinal=ordinal, hops=hops)
    return ids
