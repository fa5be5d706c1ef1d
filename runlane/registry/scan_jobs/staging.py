# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Staging of scan workers' results until they are merged.

Each submission is a row of `job_results`. A small result is stored in that row. For a large result, the
worker reserves a key in object storage, uploads the data and then submits the key. A quota limits each
worker's unsubmitted uploads by number and size, so that a worker cannot fill the bucket.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from types import MappingProxyType
from typing import Final, NamedTuple
from uuid import UUID

from sqlalchemy import delete, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.core.errors import Invalid, Unavailable
from runlane.core.offload import MAX_INLINE_CHARS, run_in_thread
from runlane.core.outcomes import Outcome
from runlane.core.redaction.argv import scrub_argvs
from runlane.core.redaction.scrub import scrub_excerpt, scrub_text
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import uploads, workers
from runlane.registry.lifecycle.guards import IN_PROGRESS
from runlane.scanning.tools.outcomes import JobReason, sum_rejections

MAX_ERROR_CHARS = 2_000
MAX_ARGUMENTS = 200
MAX_ARGUMENT_CHARS = 4_000

MAX_UNSTAGED_BYTES: Final = 2 * 1024**3
MAX_UNSTAGED_UPLOADS: Final = 64
"""The most uploads that a worker may have reserved without having submitted them as results.

A worker never runs more batches than this at once.
"""

_NOW: Final = query.clock_timestamp()
# The grace period covers an upload that is still in transit when its URL expires.
_IS_EXPIRED: Final = uploads.c.expires_at < _NOW - timedelta(minutes=5)


@dataclass(frozen=True, slots=True)
class UploadRequest:
    """A worker's request for permission to upload a file of scan results to object storage."""

    worker_id: UUID
    workspace_id: UUID
    dispatch_id: UUID
    size_bytes: int
    sha256: bytes


@dataclass(frozen=True, slots=True)
class ObjectRef:
    """A reference to a file of scan results that a worker has uploaded to object storage."""

    key: str
    size_bytes: int
    sha256: bytes


class JobOutcome(NamedTuple):
    """The outcome of one attempt, as reported by its worker."""

    job_id: UUID
    attempt: int
    outcome: Outcome
    error: str | None
    complete: bool
    reachable: bool
    coverage: Mapping[str, object]
    argv: Sequence[str] | None = None
    tool_version: str | None = None
    reason: JobReason | None = None
    rejected: Mapping[str, int] = MappingProxyType({})
    """The number of records that were read but not reported, by reason."""


@dataclass(frozen=True, slots=True)
class ResultSubmission:
    """A scan worker's report of the outcomes and scan records of some jobs in one batch.

    The records are in `body`, or in object storage at `object_ref`. They are NDJSON with one line per job
    that has records: `{"job", "attempt", "records": [...]}`.
    """

    worker_id: UUID
    incarnation: UUID
    dispatch_id: UUID
    members: Sequence[JobOutcome]
    body: bytes | None = None
    object_ref: ObjectRef | None = None
    category: str | None = None
    """The category that the worker declared for the records, which must be that of the batch's tool."""


@dataclass(frozen=True, slots=True)
class StagingResult:
    """The job ids of a worker's submission, split by whether the job's result was stored or ignored.

    A result is ignored if its job is no longer assigned to that worker.
    """

    accepted: list[UUID]
    stale: list[UUID]


# $5 is a JSON object with the outcomes by "job id/attempt". Joining a list instead takes quadratic time when
# the planner underestimates the batch, which it does for every new one.
# The body is stored only if an attempt refers to it. An uploaded object can be submitted only once.
_STAGE = f"""
WITH batch AS MATERIALIZED (
  SELECT d.workspace_id, d.run_id, t.category,
         CASE WHEN $8::bigint IS NOT NULL AND NOT EXISTS (SELECT FROM job_results WHERE object_key = $7)
              THEN uuidv7() END AS result_id
  FROM dispatches d
  JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
  JOIN tools t ON t.id = s.tool_id
  WHERE d.id = $1
), staged AS (
  UPDATE job_attempts a
  SET staged_at = clock_timestamp(), result_id = (SELECT result_id FROM batch),
      (staged_outcome, staged_error, is_complete, is_reachable, coverage, argv, tool_version, staged_reason,
       staged_rejections) = (
        SELECT * FROM jsonb_to_record($5::jsonb -> (a.job_id::text || '/' || a.attempt::text))
          AS (outcome text, error text, complete bool, reachable bool, coverage jsonb, argv text[],
              version text, reason text, rejected jsonb))
  WHERE a.dispatch_id = $1 AND a.worker_id = $2 AND a.incarnation = $3
    AND a.ended_at IS NULL AND a.staged_at IS NULL AND $5::jsonb ? (a.job_id::text || '/' || a.attempt::text)
    AND (SELECT j.attempt = a.attempt AND j.status = {IN_PROGRESS} FROM jobs j WHERE j.id = a.job_id)
    AND EXISTS (SELECT FROM batch WHERE category = coalesce($4, category))
  RETURNING a.job_id
), stored AS (
  INSERT INTO job_results (id, workspace_id, run_id, category, body, object_key, size_bytes, sha256)
  SELECT result_id, workspace_id, run_id, category, $6, $7, $8, $9 FROM batch
  WHERE result_id IS NOT NULL AND EXISTS (SELECT FROM staged)
)
SELECT (SELECT category FROM batch), ARRAY(SELECT job_id FROM staged)
"""

_UNSTAGED = """
SELECT workspace_id, job_id, attempt FROM job_attempts
WHERE dispatch_id = $1 AND worker_id = $2 AND incarnation = $3 AND ended_at IS NULL AND staged_at IS NULL
"""

_STAGED_BEFORE = """
SELECT a.job_id FROM job_attempts a
JOIN unnest($4::uuid[], $5::int[]) AS m (job_id, attempt) ON a.job_id = m.job_id AND a.attempt = m.attempt
WHERE a.dispatch_id = $1 AND a.worker_id = $2 AND a.incarnation = $3 AND a.staged_at IS NOT NULL
"""


async def stage_results(conn: Connection, submission: ResultSubmission) -> StagingResult:
    """Store the job results that a worker submitted, so that they can be merged later.

    Results of job attempts that the worker no longer owns are ignored. Idempotent. One statement makes all
    changes, so no transaction is needed.

    Raises:
        Invalid: `result.category` if the results are of another tool category than the jobs. Nothing is
            stored.
    """
    members = submission.members
    owner = (submission.dispatch_id, submission.worker_id, submission.incarnation)
    outcomes = await _redact_outcomes(conn, owner, members)
    ((category, staged),) = await conn.fetch(
        _STAGE, *owner, submission.category, outcomes, *_describe_body(submission)
    )
    if category is not None and submission.category not in (None, category):
        raise Invalid(
            f"The worker submitted results of the tool category '{submission.category}', but the jobs in "
            f"this batch have the category '{category}'.",
            code="result.category",
        )
    accepted = set(staged)
    if len(accepted) < len(members):
        before = await conn.fetch(
            _STAGED_BEFORE, *owner, [m.job_id for m in members], [m.attempt for m in members]
        )
        accepted |= {row["job_id"] for row in before}
    ids = [member.job_id for member in members]
    return StagingResult([i for i in ids if i in accepted], [i for i in ids if i not in accepted])


def _describe_body(submission: ResultSubmission) -> tuple[bytes | None, str | None, int | None, bytes | None]:
    """Return `(inline body, object key, size in bytes, SHA-256 hash)` for a submitted result.

    All are None if the result has no scan records.
    """
    if ref := submission.object_ref:
        return None, ref.key, ref.size_bytes, ref.sha256
    if body := submission.body:
        return body, None, len(body), hashlib.sha256(body).digest()
    return None, None, None, None


async def _redact_outcomes(
    conn: Connection, owner: tuple[UUID, UUID, UUID], members: Sequence[JobOutcome]
) -> dict[str, dict[str, object]]:
    """Apply `_encode_outcomes`. If there is much text, first leave out other workers' attempts."""
    texts = (text for m in members for text in (m.error or "", *(m.argv or ()), *m.rejected))
    if sum(len(text) + 1 for text in texts) <= MAX_INLINE_CHARS:
        return _encode_outcomes(members)
    rows = await conn.fetch(_UNSTAGED, *owner)
    reported = {(member.job_id, member.attempt): member for member in members}
    owned = [member for row in rows if (member := reported.get((row["job_id"], row["attempt"])))]
    if not owned:
        return {}
    # A shared worker must not wait for the thread that the workspace's own requests keep busy.
    return await run_in_thread(("workers", rows[0]["workspace_id"]), lambda: _encode_outcomes(owned))


def _encode_outcomes(members: Sequence[JobOutcome]) -> dict[str, dict[str, object]]:
    """Convert job outcomes to JSON objects for the `_STAGE` statement, keyed by `<job id>/<attempt>`.

    Credentials are redacted, and fields whose value is None are left out.
    """
    encoded: dict[str, dict[str, object]] = {}
    for member, argv in zip(members, _clean_argvs(members), strict=True):
        fields = {
            "outcome": member.outcome,
            "error": _clean_error(member.error),
            "complete": member.complete,
            "reachable": member.reachable,
            "coverage": dict(member.coverage),
            "argv": argv or None,
            "version": member.tool_version,
            "reason": member.reason,
            "rejected": scrub_rejections(member.rejected) or None,
        }
        key = f"{member.job_id}/{member.attempt}"
        encoded[key] = {name: value for name, value in fields.items() if value is not None}
    return encoded


def _clean_argvs(members: Sequence[JobOutcome]) -> list[list[str]]:
    """Return each job's command line, truncated and with credentials redacted.

    A command line that several jobs share is processed only once.
    """
    argvs = [tuple(member.argv or ())[:MAX_ARGUMENTS] for member in members]
    distinct = list(set(argvs))
    cleaned = {
        argv: [argument[:MAX_ARGUMENT_CHARS] for argument in scrubbed]
        for argv, scrubbed in zip(distinct, scrub_argvs(distinct), strict=True)
    }
    return [cleaned[argv] for argv in argvs]


def scrub_rejections(counts: Mapping[str, int]) -> dict[str, int]:
    """Mask credentials in the error messages about invalid scan records, which may quote a tool's output."""
    return sum_rejections(*({scrub_text(why): count} for why, count in counts.items())) if counts else {}


def _clean_error(text: str | None) -> str | None:
    if not text:
        return None
    return scrub_excerpt(text.replace("\x00", "\N{REPLACEMENT CHARACTER}"), MAX_ERROR_CHARS)


_UNREFERENCED: Final = """
SELECT k FROM unnest($1::text[]) AS k
WHERE NOT EXISTS (SELECT FROM job_results r WHERE r.object_key = k)
  AND NOT EXISTS (SELECT FROM screenshots s WHERE s.object_key = k)
"""


async def find_unreferenced_keys(conn: Connection, keys: Sequence[str]) -> list[str]:
    """Return the object storage keys in `keys` that are not used by any stored job result or screenshot."""
    return [row["k"] for row in await conn.fetch(_UNREFERENCED, keys)]


async def reserve_upload(conn: Connection, request: UploadRequest, new_key: str, expiry: timedelta) -> str:
    """Reserve and return the object storage key under which a worker may upload a job result.

    If the worker repeats the request before it submits the result, it gets the same key and more time to
    upload. Runs in the caller's transaction.

    Raises:
        Unavailable: `upload.too_many`, if the worker has too many uploads that it has not submitted as
            results.
    """
    lock = select(workers.c.id).filter_by(id=request.worker_id).with_for_update(key_share=True)
    await query.execute(conn, lock)
    extend = update(uploads).filter_by(**asdict(request), staged_at=None).values(expires_at=_NOW + expiry)
    key: str | None = await query.fetch_value(conn, extend.returning(uploads.c.object_key))
    if key is not None:
        return key
    unstaged = select(uploads.c.size_bytes).filter_by(worker_id=request.worker_id, staged_at=None)
    sizes = await query.fetch_values(conn, unstaged)
    if len(sizes) >= MAX_UNSTAGED_UPLOADS or sum(sizes) + request.size_bytes > MAX_UNSTAGED_BYTES:
        detail = (
            f"The worker has {len(sizes)} uploads ({sum(sizes)} bytes) that it has not submitted as "
            "results. Submit them before uploading more."
        )
        raise Unavailable(detail, code="upload.too_many")
    statement = insert(uploads).values(**asdict(request), object_key=new_key, expires_at=_NOW + expiry)
    await query.execute(conn, statement)
    return new_key


async def lock_upload(conn: Connection, worker_id: UUID, ref: ObjectRef) -> None:
    """Lock the row that allows a worker to upload the result file `ref`. Raise `Invalid` if it is missing."""
    statement = select(uploads.c.id).filter_by(
        object_key=ref.key, worker_id=worker_id, size_bytes=ref.size_bytes, sha256=ref.sha256
    )
    if await query.fetch_value(conn, statement.with_for_update(key_share=True)) is None:
        raise Invalid(
            f"The submitted result file '{ref.key}' does not match any of this worker's upload requests. "
            "Submit the same key, size and SHA-256 hash as for the upload.",
            code="result.object",
        )


async def mark_upload_staged(conn: Connection, ref: ObjectRef) -> None:
    """Mark an upload as submitted, so that it stops counting against the worker's quota. Idempotent."""
    statement = update(uploads).filter_by(object_key=ref.key, staged_at=None)
    await query.execute(conn, statement.values(staged_at=_NOW))


async def find_expired_uploads(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return one page of ids of expired upload reservations.

    A reservation lets a worker upload job results to object storage.
    """
    # Reservations are short-lived, so there are few to search.
    statement = select(uploads.c.id).where(uploads.c.id > after, _IS_EXPIRED)
    return await query.fetch_values(conn, statement.order_by(uploads.c.id).limit(limit))


async def delete_expired_uploads(conn: Connection, upload_ids: Sequence[UUID]) -> list[str]:
    """Delete expired reservations for uploading job results, and return the object keys that are now unused.

    The caller deletes those objects from the bucket after committing. If it crashes first, a sweep deletes
    them.
    """
    statement = delete(uploads).where(query.any_of(uploads.c.id, upload_ids), _IS_EXPIRED)
    return await find_unreferenced_keys(
        conn, await query.fetch_values(conn, statement.returning(uploads.c.object_key))
    )
