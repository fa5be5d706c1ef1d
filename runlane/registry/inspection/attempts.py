"""Queries for a job's attempts, error log and stored results."""

from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import and_, func, select

from runlane.core.errors import NotFound
from runlane.core.outcomes import Outcome
from runlane.core.read_models import described, internal, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_attempts, job_error_logs, job_results, workers
from runlane.registry.runs.lookups import read_job


@read_model
class RecordCounts:
    """Counts of the scan records that one attempt of a job produced.

    `read` is the total. It is the sum of `merged` (added to the inventory), `duplicate` and `rejected`.
    """

    read: int = 0
    merged: int = 0
    duplicate: int = described("Records that repeat another record of the same attempt.", default=0)
    rejected: int = 0
    reasons: dict[str, int] = described("Rejected records by reason.", default_factory=dict)
    new: int = described("Merged records that added an inventory entry.", default=0)
    note: str | None = described("The tool's explanation of an inconclusive result.", default=None)


@read_model
class Attempt:
    """One worker's attempt to run a job, and its outcome."""

    attempt: int
    worker_id: UUID
    claimed_at: datetime
    staged_at: datetime | None
    ended_at: datetime | None
    outcome: Outcome | None
    charged: bool = described("Whether the attempt counts against the retry limit.")
    summary: RecordCounts | None
    argv: list[str] | None = described("The command line, with credentials removed.")
    tool_version: str | None


@read_model
class AttemptDetail(Attempt):
    """A job attempt, with its worker and the result that the worker submitted."""

    worker: str | None = described("The worker's name; null for a shared worker.")
    incarnation: UUID = described("Identifies the worker process that claimed the job.")
    dispatch_id: UUID
    staged_outcome: Outcome | None = described("The outcome that the worker reported.")
    staged_error: str | None
    is_complete: bool | None
    coverage: dict[str, object] | None
    result_bytes: int | None = described("The size of the stored upload that contains the result.")


@read_model
class JobError:
    """One distinct error of a job. `occurrences` counts how often it has happened."""

    id: UUID = internal()
    attempt: int
    outcome: str
    message: str
    partial: str | None = described("The tool's output before the error, truncated.")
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


async def list_attempts(conn: Connection, workspace_id: UUID, job_id: UUID) -> list[AttemptDetail]:
    """Return a job's attempts, newest first, or raise `job.not_found`."""
    await read_job(conn, workspace_id, job_id)
    columns = query.columns(
        job_attempts, AttemptDetail, worker=workers.c.name, result_bytes=job_results.c.size_bytes
    )
    own_worker = and_(workers.c.id == job_attempts.c.worker_id, workers.c.workspace_id == workspace_id)
    statement = (
        select(*columns)
        .select_from(job_attempts.outerjoin(workers, own_worker).outerjoin(job_results, _RESULT_JOIN))
        .where(job_attempts.c.workspace_id == workspace_id, job_attempts.c.job_id == job_id)
        .order_by(job_attempts.c.attempt.desc())
    )
    return await query.fetch_all(conn, statement, AttemptDetail)


async def list_errors(conn: Connection, workspace_id: UUID, job_id: UUID) -> list[JobError]:
    """Return a job's distinct errors, most recent first, or raise `job.not_found`."""
    await read_job(conn, workspace_id, job_id)
    statement = (
        select(job_error_logs)
        .where(job_error_logs.c.workspace_id == workspace_id, job_error_logs.c.job_id == job_id)
        .order_by(job_error_logs.c.last_occurred_at.desc(), job_error_logs.c.id.desc())
    )
    return await query.fetch_all(conn, statement, JobError)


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
