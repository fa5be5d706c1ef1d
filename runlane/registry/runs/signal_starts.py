# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Signal-with-start: sending a value to a key, and starting a run if no open one has that key.

The value keeps the request that would have started a run. If its chain completes without reading it, the
transaction that ends the chain starts a new one with that request, and moves the value there.

Source: `docs/guides/workflows/repeat.md`, "Send a signal and start the loop if needed".
"""

from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from pydantic import TypeAdapter

from runlane.bridge.bus.audit import AuditContext, StepIdentity
from runlane.core.errors import Conflict, Invalid, Refused
from runlane.db import locks, parking
from runlane.db.connection import Connection
from runlane.registry.jobs.workflow_jobs import without_snapshot_sql
from runlane.registry.runs import failed_loops, message_seeds, received_values, sent_values, start
from runlane.registry.runs.choices import add_supplier
from runlane.registry.runs.lookups import LockedRun, lock_run
from runlane.registry.runs.message_seeds import MessageName
from runlane.registry.runs.reuse import lock_latest_with_key
from runlane.registry.runs.start import KeyTaken, RunLinks, RunRequest, StartRun
from runlane.work.model import keep_floats
from runlane_sdk._engine.job_specs import derive_seed
from runlane_sdk._engine.linked_runs import SIGNAL_NEEDS_KEY, describe_ended_key, describe_other_value

_REQUEST: Final = TypeAdapter(RunRequest)

_EARLIER_MESSAGE: Final = f"""
SELECT coalesce(run_id, chain_id), {without_snapshot_sql("value")} = $5::text::jsonb FROM sent_values
WHERE workspace_id = $1 AND run_key = $2 AND key = $3 AND step_id = $4 ORDER BY id DESC LIMIT 1
"""
# The run that has a key, or else the one that is to get it next.
_HOLDER: Final = """
SELECT id, definition ->> 'name' FROM job_histories WHERE workspace_id = $1 AND key = $2 AND closed_at IS NULL
ORDER BY key_wait IS NOT NULL, id LIMIT 1
"""
_RESTARTING: Final = """
SELECT id, step_id, key, key_seed, start_request::text, sent_by FROM sent_values
WHERE chain_id = $1 AND run_id IS NULL AND start_request IS NOT NULL ORDER BY id
"""
# Each value starts only one chain. Otherwise a workflow that never reads it would restart for ever.
_MOVE: Final = """
UPDATE sent_values SET chain_id = $2, start_request = CASE WHEN id <> ($1::uuid[])[1] THEN start_request END
WHERE id = ANY ($1)
"""


@dataclass(frozen=True, slots=True)
class Signal:
    """A JSON value for a `receive` step. `key` identifies the message."""

    step_id: str
    value: object
    snapshot: str | None
    key: str


@dataclass(frozen=True, slots=True)
class Delivery:
    """The run that has a signal, or that belongs to the chain which has it."""

    run_id: UUID
    is_started: bool = False
    is_new: bool = True
    """False if the message had been sent before."""


async def send_or_start(
    conn: Connection, request: RunRequest, signal: Signal, audit: AuditContext
) -> Delivery:
    """Send a signal to the open run with the key that `request` gives, and start that run if there is none.

    If the key's latest run is a loop that has failed, the signal waits behind it. See `failed_loops`.

    Raises:
        Invalid: `run.key` if the run would have no key; those of `start_run` and `send_value`.
        Conflict: `step.received` if the message's key was used for another value; `step.closed` if the
            workflow has `reuse` and the key's run has ended; `run.key_taken` if another workflow has the key.
    """
    workspace_id = request.workspace_id
    run = replace(await start.resolve_request(conn, request), reuse=False)
    if not (key := run.definition.prepare_start(run.input, run.key)[1]):
        raise Invalid(SIGNAL_NEEDS_KEY, code="run.key")
    await locks.lock(conn, f"run-signal/{workspace_id}/{key}")
    ref = StepIdentity(workspace_id, UUID(int=0), signal.step_id)
    text = (await received_values.encode_value(ref, signal.value)).text
    if earlier := await conn.fetchrow(_EARLIER_MESSAGE, workspace_id, key, signal.key, signal.step_id, text):
        run_id, is_same = earlier
        if not is_same:
            raise Conflict(describe_other_value(signal.step_id, signal.key), code="step.received")
        return Delivery(run_id, is_new=False)
    restart = None
    if not run.definition.reuse:  # Nobody is there to bind a secret when it is used.
        restart = keep_floats(_REQUEST.dump_json(request, exclude={"requester"}).decode())
    while True:  # The key's run can end, and another can start, until this transaction has locked it.
        holder_id = await _find_holder(conn, run, key)
        try:
            async with conn.transaction():
                if holder_id:
                    return Delivery(
                        holder_id, is_new=await _send(conn, run, holder_id, signal, audit, restart)
                    )
                return await _start(conn, run, key, signal, audit)
        except KeyTaken:
            continue
        except Conflict:
            if not holder_id or await _find_holder(conn, run, key) == holder_id:
                raise


async def _find_holder(conn: Connection, run: StartRun, key: str) -> UUID | None:
    """Return the open run or the failed loop with a key. Raise `run.key_taken` for another workflow's run."""
    holder_id: UUID | None
    holder_id, name = await conn.fetchrow(_HOLDER, run.workspace_id, key) or (None, None)
    if holder_id and name != run.definition.name:
        raise KeyTaken(holder_id, key)
    if not holder_id and (failed := await failed_loops.find_holder(conn, run.workspace_id, key)):
        return failed[0] if failed[1] == run.definition.name else None
    return holder_id


async def _start(conn: Connection, run: StartRun, key: str, signal: Signal, audit: AuditContext) -> Delivery:
    if run.definition.reuse and (
        latest := await lock_latest_with_key(conn, run.workspace_id, run.definition, key)
    ):
        if await conn.fetchval(_HOLDER, run.workspace_id, key):
            raise KeyTaken(latest["id"], key)
        raise Conflict(describe_ended_key(latest["id"], key), code="step.closed")
    name = MessageName.for_key(run.workspace_id, run.definition.name, key, signal.step_id, signal.key)
    links = _link_to_message(await message_seeds.predict(conn, name), signal.step_id, signal.key)
    run_id = (await start.start_run(conn, replace(run, links=links))).run_id
    await _send(conn, run, run_id, signal, audit, None)
    return Delivery(run_id, is_started=True)


def _link_to_message(seed: UUID, step_id: str, key: str) -> RunLinks:
    """Let a run that a message starts get the same idempotency keys whenever that message starts it."""
    return RunLinks(key_seed=derive_seed(seed, "start", step_id, key))


async def _send(
    conn: Connection, run: StartRun, run_id: UUID, signal: Signal, audit: AuditContext, restart: str | None
) -> bool:
    ref = StepIdentity(run.workspace_id, run_id, signal.step_id)
    return await received_values.send_value(
        conn,
        ref,
        signal.value,
        audit,
        signal.snapshot,
        key=signal.key,
        start_request=restart,
        is_for_key=True,
    )


async def restart_chain(conn: Connection, ended: LockedRun) -> str | None:
    """Start a new chain for the values that a completed one has not read, and that were sent with a start.

    If that is refused, for example because the workflow has been removed, return why. The values then stay
    listed as unread.
    """
    if not (rows := await conn.fetch(_RESTARTING, ended.chain_id)):
        return None
    try:
        async with conn.transaction():
            request = await start.resolve_request(conn, _REQUEST.validate_json(rows[0]["start_request"]))
            if not request.definition.repeat:  # A deployment has changed that.
                return "The workflow no longer repeats."
            links = _link_to_message(rows[0]["key_seed"], rows[0]["step_id"], rows[0]["key"])
            run_id = (await start.start_run(conn, replace(request, links=links))).run_id
            await conn.execute(_MOVE, [row["id"] for row in rows], run_id)
            for sender in {row["sent_by"] for row in rows}:
                await add_supplier(conn, run_id, sender)
            started = await lock_run(conn, ended.workspace_id, run_id)
            written = replace(started, definition=ended.definition, release=ended.release)
            await sent_values.fit_unread(conn, written, request.definition, request.release)
    except Exception as error:
        if not parking.is_permanent(error):
            raise
        return error.describe() if isinstance(error, Refused) else parking.summarize_error(error)
    return None
