# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""How a queue worker announces the code that it has loaded, and learns to which releases it belongs.

A worker may not write definitions, schedules or the audit log. It only stores a description of its code. The
API deploys that in each of the worker's workspaces, and answers in the same row. See
`runlane.registry.releases.registrations`.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Annotated, Final
from uuid import UUID

from pydantic import BaseModel, ConfigDict, StringConstraints
from sqlalchemy import func, select, update

from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import release_workers
from runlane.work.applications import LIVE_FOR
from runlane.work.worker_scopes import WorkerScope
from runlane_sdk._transport.protocol import TaskTypes, WorkflowSpec

_RENEW: Final = """
UPDATE release_workers SET live_until = statement_timestamp() + $2::interval WHERE worker = $1 RETURNING true
"""
_ANNOUNCE: Final = f"""
WITH announced AS (
  INSERT INTO release_workers (worker, workspace_ids, code, is_forced, live_until)
  VALUES ($1, $2, $3, $4, statement_timestamp() + $5::interval))
SELECT pg_notify('{names.RELEASES_CHANNEL}', '')
"""
_STANDINGS: Final = """
SELECT own.workspace_id, own.release, r.created_at AS released_at,
  CASE WHEN current.workflows <> '{}' OR own.digests <> '{}' THEN current.name ELSE own.release
    END AS current,
  own.release = current.name AND NOT EXISTS (
    SELECT FROM worker_releases peer JOIN release_workers w USING (worker)
    WHERE (peer.workspace_id, peer.release, peer.digests) = (own.workspace_id, own.release, own.digests)
      AND peer.worker <> own.worker AND w.live_until > statement_timestamp()) AS has_deployed
FROM worker_releases own
JOIN workspace_releases r ON (r.workspace_id, r.name) = (own.workspace_id, own.release)
JOIN workspace_releases current ON current.current_since IS NOT NULL
  AND (current.workspace_id, current.application) = (r.workspace_id, r.application)
WHERE own.worker = $1 ORDER BY own.workspace_id
"""


class LoadedCode(BaseModel):
    """What one worker has loaded."""

    model_config = ConfigDict(frozen=True)

    application: Annotated[str, StringConstraints(min_length=1, max_length=256)]
    is_unnamed: bool = False
    revision: Annotated[str, StringConstraints(min_length=1, max_length=128)]
    modules: tuple[str, ...]
    workflows: tuple[WorkflowSpec, ...]
    tasks: dict[str, TaskTypes] = {}
    queues: tuple[str, ...] = ()
    """The only queues that the worker serves, or empty for all."""


@dataclass(frozen=True, slots=True)
class Standing:
    """A worker's release in one workspace, and its application's current release there.

    They are equal for an application that has only tasks, because any worker may run those.
    """

    workspace_id: UUID
    release: str
    released_at: datetime
    current: str
    has_deployed: bool
    """Whether its release is the current one, and no other online worker of it has the same workflows."""


async def announce(
    conn: Connection, worker: str, code: LoadedCode, scope: WorkerScope, *, is_forced: bool = False
) -> None:
    """Record that a worker is ready for the next `LIVE_FOR`. The first call asks for its deployment.

    With `is_forced`, its release becomes current even if it has been replaced before, as `--reload` needs.
    """
    if not await conn.fetchval(_RENEW, worker, LIVE_FOR):
        await conn.execute(_ANNOUNCE, worker, scope, code.model_dump_json(), is_forced, LIVE_FOR)


async def is_admitted(conn: Connection, worker: str) -> bool:
    """Return whether the API has dealt with a worker's announcement.

    Raises:
        Invalid: It has refused the code (`kind.application`).
    """
    statement = select(*release_workers.c["answered_at", "refusal"]).filter_by(worker=worker)
    for answered_at, refusal in await query.fetch_records(conn, statement):
        if refusal:
            raise Invalid(refusal, code="kind.application")
        return answered_at is not None
    return False


async def list_standings(conn: Connection, worker: str) -> list[Standing]:
    return await query.fetch_all(conn, _STANDINGS, Standing, worker)


async def withdraw(conn: Connection, worker: str) -> None:
    """Record that a worker takes no more steps."""
    live_until = func.least(release_workers.c.live_until, func.statement_timestamp())
    await query.execute(conn, update(release_workers).filter_by(worker=worker).values(live_until=live_until))


async def set_reload_notice(conn: Connection, worker: str, notice: str | None) -> None:
    """Tell those who start a worker's workflows why it does not run the saved code."""
    await query.execute(conn, update(release_workers).filter_by(worker=worker).values(reload_notice=notice))
