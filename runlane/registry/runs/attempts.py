"""Queries for a job's attempts, error log and stored results."""

from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import and_, func, select

from runlane.core.errors import NotFound
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_attempts, job_error_logs, job_results, workers
from runlane.registry.runs.lookups import read_job
from runlane.scanning.tools.outcomes import Outcome


@dataclass(frozen=True, slots=True)
class AttemptRow:
    """One attempt of a job. `worker` is None for a shared worker, whose name is hidden from workspaces."""

    attempt: int
    worker_id: UUID
    worker: str | None
    incarnation: UUID
    dispatch_id: UUID
    claimed_at: datetime
    staged_at: datetime | None
    ended_at: datetime | None
    outcome: Outcome | None
    charged: bool
    staged_outcome: Outcome | None
    staged_error: str | None
    is_complete: bool | None
    coverage: dict[str, object] | None
    summary: dict[str, object] | None
    argv: list[str] | None
    tool_version: str | None
    result_bytes: int | None


@dataclass(frozen=True, slots=True)
class JobErrorRow:
    """One distinct error of a job, with the tool's partial output."""

    id: UUID
    attempt: int
    outcome: str
    message: str
    partial: str | None
    occurrences: int
    created_at: datetime
    last_occurred_at: datetime


@dataclass(frozen=True, slots=True)
class StoredResult:
    """The raw output that a worker submitted for a job, stored as NDJSON in the database or object storage.

    It may also contain lines of other jobs in the same batch. This job's lines start with `line_prefix`.
    """

    attempt: int
    body_job_id: UUID
    body_attempt: int
    body: bytes | None
    object_key: str | None
    size_bytes: int
    sha256: bytes

    @property
    def line_prefix(self) -> bytes:
        """The prefix that identifies this job attempt's lines in an NDJSON result shared by several jobs."""
        return f'{{"job":"{self.body_job_id}","attempt":{self.body_attempt},'.encode()


_RESULT_JOIN: Final = and_(
    job_results.c.id == job_attempts.c.result_id, job_results.c.workspace_id == job_attempts.c.workspace_id
)


async def list_attempts(conn: Connection, workspace_id: UUID, job_id: UUID) -> list[AttemptRow]:
    """Return a job's attempts, newest first, or raise `job.not_found`."""
    await read_job(conn, workspace_id, job_id)
    columns = query.columns(
        job_attempts, AttemptRow, worker=workers.c.name, result_bytes=job_results.c.size_bytes
    )
    own_worker = and_(workers.c.id == job_attempts.c.worker_id, workers.c.workspace_id == workspace_id)
    statement = (
        select(*columns)
        .select_from(job_attempts.outerjoin(workers, own_worker).outerjoin(job_results, _RESULT_JOIN))
        .where(job_attempts.c.workspace_id == workspace_id, job_attempts.c.job_id == job_id)
        .order_by(job_attempts.c.attempt.desc())
    )
    return await query.fetch_all(conn, statement, AttemptRow)


async def list_errors(conn: Connection, workspace_id: UUID, job_id: UUID) -> list[JobErrorRow]:
    """Return a job's distinct errors, most recent first, or raise `job.not_found`."""
    await read_job(conn, workspace_id, job_id)
    statement = (
        select(job_error_logs)
        .where(job_error_logs.c.workspace_id == workspace_id, job_error_logs.c.job_id == job_id)
        .order_by(job_error_logs.c.last_occurred_at.desc(), job_error_logs.c.id.desc())
    )
    return await query.fetch_all(conn, statement, JobErrorRow)


async def get_stored_result(
    conn: Connection, workspace_id: UUID, job_id: UUID, attempt: int | None = None
) -> StoredResult:
    """Return the raw result that a worker submitted for a job attempt.

    If `attempt` is None, the latest attempt that has a result is used. A raw result is available only until
    it has been merged.

    Raises:
        NotFound: `job.not_found`; `result.gone` if no result was submitted or it has been deleted.
    """
    await read_job(conn, workspace_id, job_id)
    body_job_id = func.coalesce(job_attempts.c.body_job_id, job_attempts.c.job_id).label("body_job_id")
    body_attempt = func.coalesce(job_attempts.c.body_attempt, job_attempts.c.attempt).label("body_attempt")
    statement = (
        select(job_results, job_attempts.c.attempt, body_job_id, body_attempt)
        .join_from(job_attempts, job_results, _RESULT_JOIN)
        .where(job_attempts.c.workspace_id == workspace_id, job_attempts.c.job_id == job_id)
        .order_by(job_attempts.c.attempt.desc())
    )
    if attempt is not None:
        statement = statement.where(job_attempts.c.attempt == attempt)
    if result := await query.fetch_optional(conn, statement.limit(1), StoredResult):
        return result
    raise result_gone(job_id)


def result_gone(job_id: UUID) -> NotFound:
    """Build the error for a job that has no stored result."""
    detail = f"Job '{job_id}' has no stored result. Results are deleted once merged; query the inventory."
    return NotFound(detail, code="result.gone")
