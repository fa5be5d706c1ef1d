"""Metrics and trace spans for finished batches of scan jobs.

Scan workers export no traces, so the spans are built here from timestamps in the database.
"""

from collections import defaultdict
from collections.abc import Sequence
from datetime import timedelta
from typing import Final
from uuid import UUID

from prometheus_client import Counter, Histogram

from runlane.core import tracing
from runlane.core.outcomes import Outcome
from runlane.registry.lifecycle.metrics import record_attempts
from runlane.registry.scan_jobs.finalization import FinalizedAttempt
from runlane.telemetry.metrics import LATENCY_BUCKETS_S

MERGE_SECONDS: Final = Histogram(
    "runlane_merge_duration_seconds", "Time to merge a group of batches.", buckets=LATENCY_BUCKETS_S
)
MERGE_FAILURES: Final = Counter("runlane_merge_failures_total", "Job results that failed to merge.")
_RECORDS: Final = Counter("runlane_merge_records_total", "Records in job results.", ["category", "outcome"])


def record_decisions(decisions: Sequence[FinalizedAttempt]) -> None:
    """Record metrics and trace spans for finished job attempts. Call this after their outcomes commit."""
    durations: dict[tuple[str, Outcome], list[timedelta | None]] = defaultdict(list)
    for decision in decisions:
        attempt = decision.attempt
        duration = attempt.staged_at - attempt.claimed_at if attempt.staged_at else None
        durations[attempt.category, decision.outcome].append(duration)
        for outcome in ("merged", "duplicate", "rejected"):
            if isinstance(count := decision.summary.get(outcome), int) and count > 0:
                _RECORDS.labels(attempt.category, outcome).inc(count)
    for key, group in durations.items():
        record_attempts(*key, group)
    if tracing.is_enabled():
        _record_scan_spans(decisions)


def _record_scan_spans(decisions: Sequence[FinalizedAttempt]) -> None:
    batches: dict[UUID, list[FinalizedAttempt]] = defaultdict(list)
    for decision in decisions:
        batches[decision.attempt.dispatch_id].append(decision)
    for batch in batches.values():
        first = batch[0].attempt
        attributes: tracing.Attributes = {
            "runlane.run_id": str(first.run_id),
            "runlane.dispatch_id": str(first.dispatch_id),
            "runlane.worker_id": str(first.worker_id),
            "runlane.tool_id": first.tool_id,
            "runlane.jobs": len(batch),
            "runlane.jobs_completed": sum(each.outcome is Outcome.COMPLETED for each in batch),
        }
        staged = [each.attempt.staged_at for each in batch if each.attempt.staged_at]
        ended_at = max(staged) if len(staged) == len(batch) else None
        tracing.record_span(f"scan {first.category}", first.claimed_at, ended_at, attributes)
