"""Reads why runs are blocked, without the API."""

from runlane.registry.lifecycle.blocked_reasons import join_reasons_sql

BLOCKED_REASON = join_reasons_sql("job_histories")
"""SQL for the sentence that the API returns as `blocked_reason`."""
SELECT_REASON = f"SELECT {BLOCKED_REASON} FROM job_histories"  # noqa: S608
