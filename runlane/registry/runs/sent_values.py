# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queue of values that have been sent to a `receive` step of a chain, or to a child that has not started.

A value leaves the queue in the transaction that completes the step with it. If the chain ends first,
the value's undo takes it over, or a person discards it. Until then it is listed as unread. All changes
are made while the chain's latest run is locked.

Source: `docs/guides/workflows/repeat.md`, "Send values to a chain".
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final
from uuid import UUID

from sqlalchemy import func, literal_column, select, text
from sqlalchemy.dialects.postgresql import JSONB

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.automation import RunPayload
from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.core.offload import run_in_thread
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection, encode_json
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import job_histories, sent_values
from runlane.registry.compatibility.adaptations import mark_as_mixed
from runlane.registry.compatibility.step_fit import read_unread_value
from runlane.registry.compatibility.stored_runs import CodeLoader
from runlane.registry.definitions.model import Definition
from runlane.registry.jobs.workflow_jobs import advance_control_job, without_snapshot_sql
from runlane.registry.runs import message_seeds
from runlane.registry.runs.lookups import LockedRun
from runlane.registry.runs.message_seeds import MessageName
from runlane.work import large_values
from runlane.work.declared_types import Misfit
from runlane.work.large_values import Holder
from runlane.work.model import keep_floats
from runlane_sdk._engine.advancement import ValueUndo
from runlane_sdk._engine.child_signals import SEPARATOR
from runlane_sdk._engine.job_specs import derive_seed
from runlane_sdk._engine.linked_runs import MAX_UNREAD_VALUES, describe_full_queue, describe_other_value
from runlane_sdk._engine.step_graph import Step, WorkflowTool
from runlane_sdk._engine.unread_values import describe_unread
from runlane_sdk._values.json_schemas import list_schema_errors
from runlane_sdk._values.large_values import Splitter
from runlane_sdk._values.untyped import as_plain_json, wrap

OWN_STEP: Final = f"split_part(step_id, '{SEPARATOR}', 1)"
"""SQL for the step that a row waits for: a `receive` step, or the step whose child has that."""
IS_FOR_CHILD: Final = f"strpos(step_id, '{SEPARATOR}') > 0"

_ORDERS: Final[Orders] = {"created_at": (sent_values.c.id,)}
_VALUE: Final = literal_column(without_snapshot_sql("sent_values.value"), JSONB)

_IS_SAME: Final = f"""
SELECT {without_snapshot_sql("value")} = $5::text::jsonb FROM sent_values
WHERE workspace_id = $1 AND chain_id = $2 AND step_id = $3 AND key = $4
"""
_INSERT: Final = """
INSERT INTO sent_values (workspace_id, chain_id, step_id, key, value, sent_by, run_key, start_request, run_id,
                         key_seed, created_at)
VALUES ($1, $2, $3, $4, $5::text::jsonb, $6, $7, $8::text::jsonb, $9, $10, clock_timestamp()) RETURNING id
"""
_GIVE_TO_UNDO: Final = """
UPDATE sent_values SET run_id = $1, undo_id = $3, start_request = NULL
WHERE chain_id = $2 AND step_id = $4 AND run_id IS NULL AND NOT ($5 AND start_request IS NOT NULL)
RETURNING workspace_id, release
"""
_PASS_TO_RERUN: Final = f"""
UPDATE sent_values SET chain_id = $2
WHERE {IS_FOR_CHILD} AND (workspace_id, chain_id) = (
  SELECT workspace_id, id FROM job_histories WHERE id = $1 AND chain_id IS NULL)
"""
_DISCARD: Final = f"""
UPDATE sent_values SET run_id = $1, is_discarded = true, start_request = NULL
WHERE chain_id = $2 AND {OWN_STEP} = $3 AND run_id IS NULL
"""
_COUNT_UNDONE: Final = """
SELECT step_id, undo_id, count(*) FROM sent_values WHERE run_id = $1 AND undo_id IS NOT NULL GROUP BY 1, 2
"""
_REPLACE: Final = "UPDATE sent_values SET value = $2::text::jsonb, release = NULL WHERE id = $1"
_NOTE_RELEASE: Final = "UPDATE sent_values SET release = $2 WHERE id = $1 AND release IS NULL"
_TAKE: Final = """
WITH taken AS (
  UPDATE sent_values SET run_id = $1, start_request = NULL
  WHERE id = (SELECT id FROM sent_values WHERE chain_id = $3 AND step_id = $2 AND run_id IS NULL
              ORDER BY id LIMIT 1)
    AND (SELECT received IS NULL FROM run_steps WHERE run_id = $1 AND step_id = $2)
  RETURNING value, key_seed, key, release
)
UPDATE run_steps SET received = taken.value FROM taken WHERE run_id = $1 AND step_id = $2
RETURNING workspace_id, taken.key_seed, taken.key, taken.release
"""
# Of the values that a step has taken in a run and its reruns, only the last one has not been compensated.
_PUT_BACK: Final = """
UPDATE sent_values SET run_id = NULL, is_put_back = true WHERE id IN (
  SELECT DISTINCT ON (step_id) id FROM sent_values
  WHERE run_id = ANY ($1::uuid[]) AND step_id = ANY ($2::text[]) AND undo_id IS NULL AND NOT is_discarded
  ORDER BY step_id, id DESC)
  AND (SELECT received IS NOT NULL FROM run_steps WHERE run_id = $3 AND step_id = sent_values.step_id)
"""
_TAKE_AGAIN: Final = """
UPDATE sent_values SET run_id = $1, is_put_back = false
WHERE chain_id = $2 AND step_id = ANY ($3::text[]) AND run_id IS NULL AND is_put_back
"""


@read_model
class UnreadValue:
    """A value that was sent to a chain, and that none of its runs has received."""

    id: UUID
    step_id: str
    key: str = described("The sender's name for this message.")
    value: object
    sent_by: str | None
    created_at: datetime


@dataclass(frozen=True, slots=True)
class Message:
    """A value that is being sent."""

    step_id: str
    key: str
    text: str
    """The value as JSON, with its snapshot attached."""
    sender: str | None
    start_request: str | None = None
    """The JSON of a `RunRequest`, which starts a new chain if this one completes without reading it."""


def _is_unread(workspace_id: UUID, run_id: UUID) -> query.Condition:
    queue_id = func.coalesce(job_histories.c.chain_id, job_histories.c.id)
    chain_id = select(queue_id).select_from(job_histories).filter_by(workspace_id=workspace_id, id=run_id)
    is_in_chain = sent_values.c.chain_id == chain_id.scalar_subquery()
    return (sent_values.c.workspace_id == workspace_id) & is_in_chain & sent_values.c.run_id.is_(None)


async def has_key(conn: Connection, run: LockedRun, step_id: str, key: str, value: str) -> bool:
    """Return whether this message was sent before, or raise `step.received` if its key had another value."""
    is_same = await conn.fetchval(_IS_SAME, run.workspace_id, run.queue_id, step_id, key, value)
    if is_same is False:
        raise Conflict(describe_other_value(step_id, key), code="step.received")
    return bool(is_same)


async def add(conn: Connection, run: LockedRun, message: Message, *, is_taken: bool) -> UUID:
    """Queue a value and return its ID, or raise `step.queue_full`. One that `is_taken` is only recorded."""
    if (
        not is_taken
        and (await count_unread(conn, run.workspace_id, run.id)).get(message.step_id, 0) >= MAX_UNREAD_VALUES
    ):
        raise Conflict(describe_full_queue(message.step_id), code="step.queue_full")
    message_id: UUID = await conn.fetchval(
        _INSERT,
        run.workspace_id,
        run.queue_id,
        message.step_id,
        message.key,
        message.text,
        message.sender,
        run.key,
        message.start_request,
        run.id if is_taken else None,
        await message_seeds.accept(conn, MessageName.for_run(run, message.step_id, message.key)),
    )
    return message_id


async def pass_to_undo(conn: Connection, run_id: UUID, chain_id: UUID, undo: ValueUndo) -> None:
    """Take unread values out of the queue, for an undo that is starting."""
    rows = await conn.fetch(_GIVE_TO_UNDO, run_id, chain_id, undo.undo_id, undo.step_id, undo.spares_restarts)
    if any(row["release"] for row in rows):
        await mark_as_mixed(conn, rows[0]["workspace_id"], run_id)


async def pass_to_rerun(conn: Connection, run_id: UUID, rerun_id: UUID) -> None:
    """Give a rerun the signals for the children of its original. The runs of a chain share theirs anyway."""
    await conn.execute(_PASS_TO_RERUN, run_id, rerun_id)


async def discard(conn: Connection, run: LockedRun, step_id: str) -> int:
    """Take a step's unread values out of the queue of an ended run, and return their number."""
    return await query.execute(conn, _DISCARD, run.id, run.queue_id, step_id)


async def report_unread(conn: Connection, run: LockedRun, refusal: str | None = None) -> None:
    """Raise an alert if a parent, or the last run of a chain, has ended with unread values.

    `refusal` says why no new chain could start for them.
    """
    steps: Any = run.definition.get("jobs", {})
    if not (run.chain_id or any(step["run"] == WorkflowTool.CHILD for step in steps.values())):
        return
    reasons = [
        f"Unread signals for step {step_id} were passed to its compensation {undo_id}: {count:,}."
        for step_id, undo_id, count in await conn.fetch(_COUNT_UNDONE, run.id)
    ]
    if counts := await count_unread(conn, run.workspace_id, run.id):
        reasons.append(describe_unread(counts))
    if refusal:
        reasons.append(f"No new run could start for them. {refusal}")
    if reasons:
        await alert(conn, run, " ".join(reasons), "unread")


async def alert(conn: Connection, run: LockedRun, reason: str, ordinal: str) -> None:
    """Publish `workflow.run.held`, which tells a person that a run needs a decision."""
    event = envelope(
        EVENT_CATALOG.workflow.run.held,
        RunPayload(run_id=run.id, name=run.name, kind=run.kind, reason=reason),
        workspace_id=run.workspace_id,
        subject=names.run_subject(run.id),
        ordinal=ordinal,
        hops=run.hops,
    )
    await outbox.insert(conn, [event])


async def take(conn: Connection, run_id: UUID, step_id: str, chain_id: UUID, steps: Sequence[Step]) -> None:
    """Give a running `receive` step the oldest unread value, unless it already has one."""
    if taken := await conn.fetchrow(_TAKE, run_id, step_id, chain_id):
        seed = derive_seed(taken["key_seed"], step_id, taken["key"])
        await message_seeds.reseed_steps(conn, run_id, steps, step_id, seed)
        if taken["release"]:  # A worker may have to convert it.
            await mark_as_mixed(conn, taken["workspace_id"], run_id)
            await advance_control_job(conn, run_id, step_id, taken["release"])


async def put_back(conn: Connection, run: LockedRun, step_ids: Sequence[str]) -> None:
    """List the values that these steps of an ended run have received as unread again."""
    await conn.execute(_PUT_BACK, [*run.earlier_runs, run.id], step_ids, run.id)


async def take_again(conn: Connection, run: LockedRun, step_ids: Sequence[str]) -> None:
    """Reverse `put_back`, because a rerun goes on with the values of these steps."""
    await conn.execute(_TAKE_AGAIN, run.id, run.chain_id, step_ids)


async def count_unread(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, int]:
    """Return the number of unread values in a run's chain, by step."""
    statement = select(sent_values.c.step_id, func.count()).where(_is_unread(workspace_id, run_id))
    rows = await query.fetch_records(conn, statement.group_by(sent_values.c.step_id))
    return {row[0]: row[1] for row in rows}


async def list_unread(
    conn: Connection, workspace_id: UUID, run_id: UUID, page: PageRequest
) -> Page[UnreadValue]:
    """Return one page of the unread values in a run's chain."""
    statement = select(*query.columns(sent_values, UnreadValue, value=_VALUE))
    return await fetch_page(
        conn, statement.where(_is_unread(workspace_id, run_id)), _ORDERS, page, UnreadValue
    )


async def fit_unread(conn: Connection, run: LockedRun, definition: Definition, release: str | None) -> None:
    """Prepare a chain's unread values for the version of its workflow in `release`, or raise `step.value`.

    A value loses the fields that the new version lacks, provided that nobody has set them. If the release can
    convert it, it only notes the release that has accepted it.
    """
    columns = sent_values.c["id", "step_id", "key", "release"]
    statement = select(*columns, _VALUE).where(
        _is_unread(run.workspace_id, run.id), text(f"NOT {IS_FOR_CHILD}")
    )
    new = definition.as_json()["jobs"]
    loader = CodeLoader(conn, run.workspace_id)

    def fit(step_id: str, key: str, value: object, own: Any, splitter: Splitter) -> str | None:
        try:
            fitted = read_unread_value(value, step_id, own, new)
        except Misfit as misfit:
            detail = f"The new version cannot receive the unread value {key!r} of step '{step_id}'."
            raise Invalid(f"{detail} {misfit}", code="step.value") from None
        schema = new[step_id].get("config", {}).get("schema", {})
        if not list_schema_errors(schema, as_plain_json(value), "value"):
            return None
        return keep_floats(encode_json(splitter.split(wrap(fitted))))

    rows = await query.fetch_records(conn, statement.order_by(sent_values.c.id))
    for value_id, step_id, key, accepted_by, stored in rows:
        if (await loader.load(release)).converts(definition.name, step_id):
            await conn.execute(_NOTE_RELEASE, value_id, run.release)
            continue
        own = (await loader.load(accepted_by)).workflows.get(definition.name, run.definition)["jobs"]
        value = await large_values.load(conn, run.workspace_id, stored)
        splitter = Splitter()
        if fitted := await run_in_thread(run.workspace_id, partial(fit, step_id, key, value, own, splitter)):
            await large_values.store(conn, Holder(run.workspace_id, value_id), splitter.texts)
            await conn.execute(_REPLACE, value_id, fitted)
