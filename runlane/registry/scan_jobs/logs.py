"""Live output of running jobs, relayed from workers to subscribers by NOTIFY and never stored."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Final
from uuid import UUID

import orjson
from sqlalchemy import select

from runlane.core import names
from runlane.core.json_values import clean_text
from runlane.core.offload import run_in_thread
from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.listener import notify_servers
from runlane.db.tables import job_attempts, jobs
from runlane.registry.fleet.presence import send_control_message
from runlane.registry.lifecycle.states import JobStatus
from runlane.scanning.tools.redaction import redact_urls

_MAX_PAYLOAD_BYTES: Final = 7_000
"""The maximum size of one notification. PostgreSQL limits a NOTIFY payload to less than 8,000 bytes."""

_MAX_LINE_BYTES: Final = 6_000
"""Lines whose JSON encoding is longer are truncated."""


@dataclass(frozen=True, slots=True)
class LogSource:
    """The job attempt that produced log lines, and the worker that reports them."""

    job_id: UUID
    attempt: int
    worker_id: UUID
    incarnation: UUID


@dataclass(frozen=True, slots=True)
class TailedJob:
    """The status of a job whose live output a client is following."""

    status: JobStatus
    attempt: int
    worker_id: UUID | None


async def publish_lines(conn: Connection, source: LogSource, first: int, lines: Sequence[str]) -> None:
    """Redact a job's output lines and publish them to subscribers. `first` is the first line's number.

    Nothing is published unless the reporting worker owns the job attempt.
    """
    owned = select(job_attempts.c.workspace_id).filter_by(**asdict(source))
    if workspace_id := await query.fetch_value(conn, owned):
        payloads = await run_in_thread(
            ("workers", workspace_id),
            lambda: _build_payloads(source, first, lines),
            size_chars=sum(map(len, lines)),
        )
        await notify_servers(conn, names.TAILS_CHANNEL, payloads)


async def request_tail(conn: Connection, job_id: UUID, job: TailedJob, *, is_new: bool) -> None:
    """Ask the worker that runs a job to send the job's live output.

    Set `is_new` when a client has just subscribed, so that the worker also sends its buffer of earlier lines.
    Callers repeat the request periodically, so a lost request is harmless.
    """
    request = {"worker": str(job.worker_id), "job": str(job_id), "attempt": job.attempt, "new": is_new}
    await send_control_message(conn, {"kind": "tail", **request})


async def find_job(conn: Connection, workspace_id: UUID, job_id: UUID) -> TailedJob | None:
    statement = select(*query.columns(jobs, TailedJob)).filter_by(workspace_id=workspace_id, id=job_id)
    return await query.fetch_optional(conn, statement, TailedJob)


def _build_payloads(source: LogSource, first: int, lines: Sequence[str]) -> list[str]:
    payloads: list[str] = []
    group: list[str] = []
    begin, size = first, 0
    for number, line in enumerate(lines, first):
        truncated = _truncate(redact_urls(scrub_text(clean_text(line))))
        line_bytes = len(orjson.dumps(truncated)) + 1
        if group and size + line_bytes > _MAX_PAYLOAD_BYTES:
            payloads.append(_encode_payload(source, begin, group))
            group, begin, size = [], number, 0
        group.append(truncated)
        size += line_bytes
    return [*payloads, _encode_payload(source, begin, group)] if group else payloads


def _encode_payload(source: LogSource, first: int, lines: Sequence[str]) -> str:
    payload = {"job": str(source.job_id), "attempt": source.attempt, "first": first, "lines": list(lines)}
    return orjson.dumps(payload).decode()


def _truncate(line: str) -> str:
    while len(orjson.dumps(line)) > _MAX_LINE_BYTES:
        line = line[: len(line) * 3 // 4]
    return line
