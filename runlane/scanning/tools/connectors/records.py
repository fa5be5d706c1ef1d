"""The JSON Lines output format of connectors that set `output: records`.

Each line is a scan record (`{"record": {…}}`), the job's outcome (`{"done": {"outcome": …}}`) or a heartbeat
(`{"tick": 1}`). The probes use the same format. A line's `job` field is optional here, because a connector
runs only one job. If present, it must identify that job.
"""

from collections.abc import Mapping, Sequence
from typing import Final, cast

import orjson

from runlane.core.json_values import sanitize_json
from runlane.scanning.tools.adapters.adapter import BadTarget, ProcessResult, RawRecord, ToolJob, ToolOutcome
from runlane.scanning.tools.adapters.options import ToolOptions
from runlane.scanning.tools.outcomes import (
    COVERAGE_DROPPED,
    JobReason,
    is_valid_coverage,
    parse_reason,
    sum_rejections,
)
from runlane.scanning.tools.records import MalformedRecord

MAX_ERROR_LENGTH: Final = 2_000


def job_line(job: ToolJob, options: Mapping[str, object], platform: ToolOptions) -> bytes:
    """Encode a job's target and options as the JSON line that its connector reads from standard input."""
    target: dict[str, object] = {
        "host": job.host,
        "address": job.address,
        "port": job.port,
        "url": job.url,
        "tls": job.tls,
        "service": job.service,
        "domain": job.domain,
    }
    if job.known_names:
        target["known_names"] = job.known_names
    rules = {"allow": list(platform.allow), "bound": platform.is_bound, "deny": list(platform.deny)}
    return orjson.dumps({"job": job.job_id, "target": target, "options": {**options, **rules}}) + b"\n"


class RecordReader:
    """A parser for the JSON Lines output of one connector job."""

    def __init__(self, job_id: str) -> None:
        self._job_id = job_id
        self._done: Mapping[str, object] | None = None

    def feed(self, line: bytes) -> Sequence[RawRecord]:
        if not line.strip():
            return ()
        try:
            message: object = orjson.loads(line)
        except orjson.JSONDecodeError as error:
            raise MalformedRecord("A line of the connector's output is not valid JSON.") from error
        if isinstance(message, dict) and message.get("job", self._job_id) != self._job_id:
            raise MalformedRecord(
                "A line of the connector's output has the ID of another job in its 'job' field."
            )
        match message:
            case {"record": dict(record)}:
                return (cast("RawRecord", sanitize_json(record)),)
            case {"done": dict(done)}:
                self._done = done
            case {"tick": int()}:
                pass
            case _:
                raise MalformedRecord(
                    "Each line of the connector's output must be a JSON object with the key 'record' (a "
                    "result), 'done' (the outcome) or 'tick' (a heartbeat)."
                )
        return ()

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        """Return the job's outcome after its tool has exited. A missing `done` line is a failure.

        Raises:
            BadTarget: The connector reported a fatal outcome.
        """
        done = self._done or {}
        message = done.get("error")
        error = message[:MAX_ERROR_LENGTH] if isinstance(message, str) and message else None
        if done.get("outcome") == "fatal":
            raise BadTarget(error or "The connector reported a fatal error without a message.")
        if result.code:
            return ToolOutcome(failure=error or f"The tool exited with code {result.code}.")
        if done.get("outcome") != "completed":
            return ToolOutcome(failure=error or "The tool exited without reporting completion.")
        reported = sanitize_json(done.get("coverage", {}))
        coverage = reported if is_valid_coverage(reported) else None
        reason = parse_reason(done.get("reason"))
        if coverage is None:
            error, reason = f"{COVERAGE_DROPPED} {error or ''}".strip(), reason or JobReason.INCOMPLETE
        return ToolOutcome(
            complete=done.get("complete") is True and coverage is not None,
            reachable=done.get("reachable") is True,
            coverage=coverage or {},
            note=error,
            reason=reason,
            rejected=sum_rejections(done.get("rejected")),
        )
