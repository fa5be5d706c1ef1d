"""SQL fragments and values that the inventory's `ON CONFLICT DO UPDATE` statements share."""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime

import orjson

from runlane.scanning.tools.records import Certificate


def certificate_columns_sql(service: str) -> str:
    """Build a service's RETURNING columns. `is_expired` is true when a certificate is first seen expired."""
    tls = f"{service}.tls"
    return f"""coalesce({tls} ->> 'subject_cn', '') AS subject, {tls} ->> 'not_after' AS expired_at,
  {tls} ->> 'expired' = 'true' AND {tls} ->> 'not_after' IS NOT NULL
    AND (old.tls -> 'not_after', old.tls -> 'expired')
        IS DISTINCT FROM ({tls} -> 'not_after', {tls} -> 'expired') AS is_expired"""


def assign_sql(row: str, names: Iterable[str], when: str | None = None) -> str:
    """Build `ON CONFLICT DO UPDATE` assignments that overwrite the columns `names` only if `when` is true.

    `row` is the alias of the existing row, and `when` is a SQL condition. By default, the columns are
    overwritten unless the existing row has a later `last_seen`.
    """
    when = when or f"excluded.last_seen >= {row}.last_seen"
    return ",\n".join(
        f"{name} = CASE WHEN {when} THEN excluded.{name} ELSE {row}.{name} END" for name in names
    )


def presence_sql(row: str, closed_at: str | None) -> str:
    """Build the `ON CONFLICT DO UPDATE` assignments for an inventory row that a scan has seen again.

    The assignments extend `first_seen` and `last_seen` to include the scan's time. If `closed_at` is given,
    they also reopen the row: `missed` is reset, and that column is cleared. The row is not reopened if a more
    recent scan has seen or closed it. `row` is the alias of the existing row.
    """
    seen = f"""first_seen = LEAST({row}.first_seen, excluded.first_seen),
    last_seen = GREATEST({row}.last_seen, excluded.last_seen)"""
    if closed_at is None:
        return seen
    return f"""{seen},
    missed = CASE WHEN excluded.last_seen >= coalesce({row}.{closed_at}, {row}.last_seen)
                  THEN 0 ELSE {row}.missed END,
    {closed_at} = CASE WHEN {row}.{closed_at} > excluded.last_seen THEN {row}.{closed_at} END"""


def entry_presence_sql(row: str, closed_at: str | None = None) -> str:
    """Build the `ON CONFLICT DO UPDATE` assignments for an inventory row that a scan has seen again.

    The result has the assignments of `presence_sql` and two more:

    - `run_id` is set to the earliest run that saw the row.
    - `stale_at` is cleared, unless the row has already been seen at the same time or later.
    """
    return f"""{presence_sql(row, closed_at)},
    run_id = CASE WHEN excluded.first_seen < {row}.first_seen THEN excluded.run_id ELSE {row}.run_id END,
    stale_at = CASE WHEN excluded.last_seen <= {row}.last_seen THEN {row}.stale_at END"""


def array_literal(values: Iterable[object]) -> str:
    """Format numbers or addresses as a PostgreSQL array literal, such as `{80,443}`.

    Use this to pass one array per row through `unnest`, which would flatten a real array of arrays.
    """
    return "{" + ",".join(map(str, values)) + "}"


def to_json(value: object) -> str:
    """Serialize to JSON, with times in ISO 8601 and hashes in hex."""
    return orjson.dumps(
        value, default=lambda item: item.hex() if isinstance(item, bytes) else str(item)
    ).decode()


def certificate_json(certificate: Certificate | None, observed_at: datetime) -> str | None:
    """Serialize a TLS certificate to JSON, or return None if there is no certificate.

    Its `expired` flag is recomputed from `observed_at`, because the worker's clock is not trusted.
    """
    if certificate is None:
        return None
    if certificate.not_after is not None:
        certificate = replace(certificate, expired=certificate.not_after < observed_at)
    return to_json(certificate)
