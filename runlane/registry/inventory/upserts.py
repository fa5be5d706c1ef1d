"""SQL fragments and values that the inventory's `ON CONFLICT DO UPDATE` statements share."""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime
from typing import Final

import orjson

from runlane.tools.records import Certificate

CERTIFICATE_COLUMNS: Final = """s.tls ->> 'subject_cn' AS certificate, s.tls ->> 'not_after' AS not_after,
  s.tls ->> 'expired' = 'true' AND s.tls ->> 'not_after' IS NOT NULL
    AND (old.tls -> 'not_after', old.tls -> 'expired')
        IS DISTINCT FROM (s.tls -> 'not_after', s.tls -> 'expired') AS is_expired"""
"""RETURNING columns for service `s`. `is_expired` is true the first time a certificate is seen expired."""


def assign_sql(row: str, names: Iterable[str], when: str | None = None) -> str:
    """Build upsert assignments that use the new values if `when` holds: by default, unless `row` is newer."""
    when = when or f"excluded.last_seen >= {row}.last_seen"
    return ",\n".join(
        f"{name} = CASE WHEN {when} THEN excluded.{name} ELSE {row}.{name} END" for name in names
    )


def presence_sql(row: str, closed_at: str) -> str:
    """Build upsert assignments that mark `row` as seen, and reopen it unless it closed after that scan."""
    return f"""first_seen = LEAST({row}.first_seen, excluded.first_seen),
    last_seen = GREATEST({row}.last_seen, excluded.last_seen),
    missed = CASE WHEN excluded.last_seen >= coalesce({row}.{closed_at}, {row}.last_seen)
                  THEN 0 ELSE {row}.missed END,
    {closed_at} = CASE WHEN {row}.{closed_at} > excluded.last_seen THEN {row}.{closed_at} END"""


def entry_presence_sql(row: str, closed_at: str) -> str:
    """Like `presence_sql`, for a table that also has `run_id` and `stale_at`."""
    return f"""{presence_sql(row, closed_at)},
    run_id = CASE WHEN excluded.first_seen < {row}.first_seen THEN excluded.run_id ELSE {row}.run_id END,
    stale_at = CASE WHEN excluded.last_seen <= {row}.last_seen THEN {row}.stale_at END"""


def to_json(value: object) -> str:
    """Serialize to JSON, with times in ISO 8601 and hashes in hex."""
    return orjson.dumps(
        value, default=lambda item: item.hex() if isinstance(item, bytes) else str(item)
    ).decode()


def certificate_json(certificate: Certificate | None, observed_at: datetime) -> str | None:
    """Serialize a certificate. Expiry is based on the database's clock, not the worker's."""
    if certificate is None:
        return None
    if certificate.not_after is not None:
        certificate = replace(certificate, expired=certificate.not_after < observed_at)
    return to_json(certificate)
