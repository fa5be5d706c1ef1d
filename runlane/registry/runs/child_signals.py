# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Signals that are sent to a child through its parent, which keeps them until the child starts.

They wait in the parent's `sent_values`, under the name `CHILD_STEP.RECEIVE_STEP`. One that has a key stays
there when it has been delivered, so that no later child of this parent gets it again.

Source: `docs/guides/workflows/callbacks.md`, "Send a signal to a child".
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, StepIdentity, record_audit
from runlane.core.errors import Conflict, Refused
from runlane.core.validation import raising_refused
from runlane.db.connection import Connection
from runlane.registry.compatibility.child_workflows import find_in_release
from runlane.registry.definitions.service import find_definition
from runlane.registry.jobs import admission
from runlane.registry.jobs.workflow_jobs import without_snapshot_sql
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.states import RUNS, STEPS
from runlane.registry.runs import received_values, sent_values
from runlane.registry.runs.lookups import LockedRun, lock_run, lock_step
from runlane.registry.runs.received_values import Signal
from runlane.registry.runs.sent_values import Message
from runlane.work import large_values
from runlane.work.large_values import Holder
from runlane_sdk._engine import child_signals as rules
from runlane_sdk._engine.linked_runs import describe_other_value
from runlane_sdk._values.snapshots import detach_snapshot
from runlane_sdk._values.untyped import as_plain_json

_CHILD: Final = """
SELECT (SELECT child_id FROM jobs
        WHERE run_id = CASE WHEN s.copied_from IS NULL THEN s.run_id ELSE s.copied_from END
          AND step_id = s.step_id ORDER BY id DESC LIMIT 1)
FROM run_steps s WHERE s.workspace_id = $1 AND s.run_id = $2 AND s.step_id = $3 AND s.for_each IS NULL
"""
# The child can have got the message directly, and so can that of an earlier iteration of its parent ($7).
_IS_SAME: Final = f"""
SELECT {without_snapshot_sql("value")} = $4::text::jsonb FROM sent_values v
WHERE workspace_id = $1 AND step_id = $2 AND key = $3 AND (chain_id = $5 OR run_key = $6 AND $7 = (
  SELECT p.chain_id FROM job_histories c JOIN job_histories p ON p.id = c.parent_id WHERE c.id = v.chain_id))
LIMIT 1
"""
_IS_KEPT: Final = f"""
SELECT {without_snapshot_sql("value")} = $4::text::jsonb FROM sent_values
WHERE workspace_id = $1 AND chain_id = $2 AND step_id = $3 AND run_id IS NULL LIMIT 1
"""
_KEPT: Final = """
SELECT id, step_id, key, value, sent_by FROM sent_values
WHERE workspace_id = $1 AND chain_id = $2 AND step_id ^@ $3 AND run_id IS NULL ORDER BY id
"""
_MARK_DELIVERED: Final = "UPDATE sent_values SET run_id = $2 WHERE id = $1"
_FORGET_UNNAMED: Final = """
DELETE FROM sent_values WHERE workspace_id = $1 AND chain_id = $2 AND step_id = $3 AND key = '' RETURNING id
"""


class _ChildChanged(Exception):
    """A child has started since it was looked for. Its locks come before its parent's, so begin again."""


async def send_to_child(conn: Connection, ref: StepIdentity, signal: Signal, audit: AuditContext) -> bool:
    """Send a signal to the child of the step `ref`, or keep it for that child. Return False if it is known.

    Raises:
        Conflict: `step.not_child` unless the step runs one child. Also the errors of `send_value`.
    """
    while True:
        ref = replace(ref, run_id=await run_links.find_latest(conn, ref.workspace_id, ref.run_id))
        child_id = await _find_child(conn, ref)
        with suppress(_ChildChanged):
            async with conn.transaction():
                if child_id:
                    await admission.lock_admission(conn, child_id)
                ancestors = await received_values.lock_ancestors(conn, ref)
                ref = replace(ref, run_id=await run_links.lock_latest(conn, ref.workspace_id, ref.run_id))
                if await _find_child(conn, ref) != child_id:
                    raise _ChildChanged
                return await _accept(conn, [*ancestors, ref], child_id, signal, audit)


async def _find_child(conn: Connection, ref: StepIdentity) -> UUID | None:
    child_id: UUID | None = await conn.fetchval(_CHILD, ref.workspace_id, ref.run_id, ref.step_id)
    return child_id


async def _accept(
    conn: Connection, line: Sequence[StepIdentity], child_id: UUID | None, signal: Signal, audit: AuditContext
) -> bool:
    """`line` has the locked steps that lead to the child, and ends with that of its parent."""
    ref = line[-1]
    parent = await lock_run(conn, ref.workspace_id, ref.run_id)
    step = await lock_step(conn, parent, ref.step_id)
    steps: Any = parent.definition["jobs"]
    with raising_refused():
        workflow = rules.require_single_child(ref.step_id, steps[ref.step_id])
    name = rules.name_signal(ref.step_id, signal.step_id)
    text = signal.encoded.text
    if parent.chain_id:
        received_values.require_key(signal.key)
    if signal.key and await sent_values.has_key(conn, parent, name, signal.key, text):
        return False
    is_open = parent.status not in RUNS.terminal
    has_next_child = is_open and bool(parent.chain_id)
    message = Message(name, signal.key or "", signal.encoded.attached, audit.name)
    if child_id:
        try:
            is_new = await _forward(conn, parent, line, child_id, signal, audit)
        except _TooLate:
            if not has_next_child:
                raise
        else:
            if signal.key:
                await sent_values.add(conn, parent, message, is_taken=True)
            return is_new
    repeats = await _check_value(conn, parent, workflow, signal)
    if not (repeats or parent.chain_id):  # The child takes one value.
        is_same = await conn.fetchval(_IS_KEPT, ref.workspace_id, parent.queue_id, name, text)
        if is_same:
            return False
        if is_same is False:
            raise Conflict(rules.describe_second_value(signal.step_id), code="step.received")
    if not (has_next_child or (is_open and step.status not in STEPS.terminal)):
        raise Conflict(rules.describe_no_child(ref.step_id), code="step.closed")
    await received_values.add_sender(conn, line, audit.name)
    await _forget_unnamed(conn, parent, name)  # A person has discarded it.
    message_id = await sent_values.add(conn, parent, message, is_taken=False)
    await large_values.store(conn, Holder(ref.workspace_id, message_id), signal.encoded.large_values)
    entry = AuditEntry(AuditAction.STEP_SEND, ref.workspace_id, ref.subject, None, parent.id, ref.step_id)
    await record_audit(conn, audit, entry)
    return True


async def _check_value(conn: Connection, parent: LockedRun, workflow: str, signal: Signal) -> bool:
    """Refuse now what the child would refuse, and return whether the child repeats."""
    where = (conn, parent.workspace_id, workflow)
    found = await find_in_release(*where, parent.release) or await find_definition(*where)
    with raising_refused():
        schema = rules.require_receiver(found.definition, signal.step_id)
    ref = StepIdentity(parent.workspace_id, parent.id, signal.step_id)
    await received_values.check_type(conn, ref, found.definition_id, schema, signal.value)
    if found.definition.repeat:
        received_values.require_key(signal.key)
    return bool(found.definition.repeat)


class _TooLate(Conflict):
    """This child cannot take the signal, but the next child of a loop may."""


async def _forward(
    conn: Connection,
    parent: LockedRun,
    line: Sequence[StepIdentity],
    child_id: UUID,
    signal: Signal,
    audit: AuditContext,
) -> bool:
    workspace_id = parent.workspace_id
    child = await lock_run(conn, workspace_id, await run_links.lock_latest(conn, workspace_id, child_id))
    if signal.key:
        message = (signal.step_id, signal.key, signal.encoded.text)
        is_same = await conn.fetchval(
            _IS_SAME, workspace_id, *message, child.queue_id, child.key, parent.chain_id
        )
        if is_same is False:
            raise Conflict(describe_other_value(signal.step_id, signal.key), code="step.received")
        if is_same:
            return False
    try:
        async with conn.transaction():
            is_new = await received_values.give_value(conn, child, line, signal, audit)
    except Conflict as error:
        if error.code in ("step.closed", "step.received"):
            raise _TooLate(error.detail, code=error.code) from None
        raise
    if parent.chain_id and not is_new:  # Another message has brought an equal value.
        raise _TooLate(rules.describe_second_value(signal.step_id), code="step.received")
    return is_new


async def deliver(conn: Connection, parent: LockedRun, step_id: str) -> None:
    """Give a step's child what its locked parent has kept for it. What the child refuses stays unread."""
    workspace_id = parent.workspace_id
    prefix = rules.name_signal(step_id, "")
    rows = await conn.fetch(_KEPT, workspace_id, parent.queue_id, prefix)
    if not (rows and (child_id := await _find_child(conn, StepIdentity(workspace_id, parent.id, step_id)))):
        return
    for message_id, name, key, stored, sender in rows:
        value, snapshot = detach_snapshot(stored)
        with suppress(Refused):
            signal = await received_values.prepare_signal(
                StepIdentity(workspace_id, child_id, name.removeprefix(prefix)),
                as_plain_json(await large_values.load(conn, workspace_id, value)),
                await large_values.load_snapshot(conn, workspace_id, snapshot),
                key or None,
            )
            # The approvals of the ancestors were checked when the signal was accepted.
            async with conn.transaction():
                await _forward(conn, parent, [], child_id, signal, AuditContext(name=sender))
            if key:
                await conn.execute(_MARK_DELIVERED, message_id, parent.id)
            else:
                await _forget_unnamed(conn, parent, name)


async def _forget_unnamed(conn: Connection, parent: LockedRun, name: str) -> None:
    if rows := await conn.fetch(_FORGET_UNNAMED, parent.workspace_id, parent.queue_id, name):
        await large_values.release(conn, [row["id"] for row in rows])
