# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Scanning by change: which services get a job, and which addresses get all default ports scanned.

Every job gets `spec.digests`, of its options and of the service's state. `merging.service_checks` stores
them when the job ends, and a run with `max_age_days` leaves out the jobs whose digests are the same. The
third entry is the release whose checks the state describes. A claim by any other release clears the state.

Uncommon ports take turns by address. A slice of the ports for each day would be lost whenever a scan is
skipped.

Source: `docs/guides/schedules/by-change.md`.
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from typing import Any, Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.findings.locations import ended_recently_sql, finding_sql, of_host_sql
from runlane.inventory.merging.folding import get_lesser_checks
from runlane.registry.lifecycle.new_jobs import Subject
from runlane.scanning.tools import Probe, Tool
from runlane.scanning.tools.certificate_expiry import EXPIRY_WARNING, is_expiring
from runlane.scanning.tools.checks import Check, builtin_checks, get_release, list_classes
from runlane.scanning.tools.portlists import builtin_ports, format_ports, parse_ports
from runlane.scanning.tools.records import digest

DEFAULT_MAX_AGE_DAYS: Final = 7
MAX_AGE_DAYS: Final = 30

_JITTER: Final = timedelta(hours=1)
"""How much later than on the days before a scan may start, without bringing a check forward."""
_PHASES: Final = 1_024
_MAX_KNOWN_PORTS: Final = 1_000
_NO_WORDING: Final[Any] = dict.fromkeys(("name", "description", "remediation", "references", "tested_with"))

# Only the steps that this one waits for count, because the others may or may not have reported yet.
# A weak ETag usually hashes a dynamic page.
_STATES: Final = f"""
WITH RECURSIVE earlier AS (
  SELECT needs FROM run_needs WHERE (run_id, step_id) = ($run_id, $step_id)
  UNION SELECT n.needs FROM run_needs n, earlier e WHERE (n.run_id, n.step_id) = ($run_id, e.needs)
), own AS MATERIALIZED (
  SELECT array_agg(step_id) AS steps, array_agg(tool_id) AS tools FROM run_steps
  WHERE run_id = $run_id AND copied_from IS NULL AND step_id IN (SELECT needs FROM earlier)
)
SELECT s.id, s.tls ->> 'not_before' AS not_before, s.tls_not_after AS not_after, jsonb_build_array(
  s.tls -> 'subject_cn', s.tls -> 'not_after', s.tls -> 'expired',
  (SELECT (SELECT jsonb_object_agg(key, value) FROM jsonb_each(o.attributes) WHERE key = ANY (own.tools))
   FROM run_observations o WHERE o.run_id = $run_id AND o.entry_id = s.id),
  (SELECT min(r.response #>> '{{headers,etag}}') FROM http_responses r
   WHERE r.run_id = $run_id AND r.service_id = s.id AND r.response #>> '{{headers,etag}}' ^@ '"'
     AND (SELECT step_id FROM jobs WHERE id = r.job_id) = ANY (own.steps)))::text AS state
FROM own, unnest($service_ids::uuid[]) wanted,
  {lookup_sql("asset_services", "workspace_id = $workspace_id AND id = wanted")} s
"""

# A service that was gone in between may be another one.
_SETTLED: Final = f"""
SELECT c.service_id, host(c.address) AS address, c.state, c.settled_at, s.first_seen,
  statement_timestamp() AS now,
  (SELECT observed_at FROM run_observations WHERE entry_id = s.id AND run_id <> $run_id
   ORDER BY observed_at DESC LIMIT 1) AS seen_before,
  ARRAY(SELECT DISTINCT v.check_id FROM {of_host_sql("s.workspace_id", "s.asset_id")} l, {finding_sql("l")} v
        WHERE l.port = s.port AND l.tool_id = c.tool_id
          AND (l.status <> 'resolved' AND v.ended_at IS NULL OR {ended_recently_sql("l")})
        ORDER BY 1) AS open_checks
FROM unnest($service_ids::uuid[]) wanted,
  {lookup_sql("asset_services", "workspace_id = $workspace_id AND id = wanted")} s,
  {lookup_sql("service_checks", "(service_id, tool_id, options) = (s.id, $tool_id, $options)")} c
WHERE NOT EXISTS (SELECT FROM run_observations
                  WHERE entry_id = s.id AND observed_at > c.settled_at AND NOT is_present {AS_LOOKUP})
"""

# The known ports are those of every host that shares the job, also closed ones.
_PORT_SCANS: Final = f"""
SELECT s.*, a.first_seen, c.tried_at AS seen_before, c.settled_at, c.checked_at, statement_timestamp() AS now
FROM unnest($asset_id::uuid[], $spec::jsonb[]) WITH ORDINALITY j (asset_id, spec, position)
CROSS JOIN {lookup_sql("assets", "id = j.asset_id")} a
CROSS JOIN LATERAL (
  SELECT array_agg(DISTINCT port) AS ports, max(s.first_seen) FILTER (WHERE closed_at IS NULL) AS opened_at
  FROM jsonb_array_elements_text(coalesce(j.spec -> 'shared_with', '[]') || to_jsonb(a.id)) host,
    {lookup_sql("asset_services", "workspace_id = $workspace_id AND asset_id = host::uuid")} s
  WHERE protocol = 'tcp') s
LEFT JOIN {lookup_sql("service_checks", "asset_id = a.id")} c ON (c.tool_id, c.options) = ($tool_id, $options)
  AND host(c.address) IS NOT DISTINCT FROM j.spec ->> 'address'
ORDER BY j.position
"""

_COUNT: Final = """
UPDATE run_steps SET jobs_unchanged = jobs_unchanged + $3 WHERE run_id = $1 AND step_id = $2
"""


async def select_due(conn: Connection, step: Record, tool: Tool, jobs: list[Subject]) -> list[Subject]:
    """Add `spec.digests` to the jobs of a tool that examines services, and return those that are due.

    For an unchanged service with open or recently ended findings, a probe's job gets `spec.only`, the IDs of
    their checks.
    """
    context = {name: step[name] for name in ("workspace_id", "run_id")}
    context["service_ids"] = list({each["service_id"] for each in jobs})
    rows = await query.fetch_records(conn, _STATES, step_id=step["step_id"], **context)
    config = step["config"]
    if isinstance(tool.runner, Probe):  # A connector's option of this name can hold anything.
        config = config | {"checks": [each | _NO_WORDING for each in config.get("checks") or ()]}
    now = datetime.now(UTC)
    states = {row["id"]: (row["state"], is_expiring(dict(row), now, EXPIRY_WARNING)) for row in rows}
    options = _hash(config)
    for each in jobs:
        spec = each["spec"]
        checks = _hash_checks(tool.name, spec["port"], spec["service"])
        facts = [spec.get(name) for name in ("service", "tls", "url", "shared_with", "site_only", "intent")]
        state = _hash([tool.version, checks, states.get(each["service_id"]), facts])
        each["spec"] = spec | {"digests": [options, state, get_release()]}
    if step["max_age_days"] is None:
        return jobs
    rows = await query.fetch_records(conn, _SETTLED, tool_id=step["tool_id"], options=options, **context)
    settled = {(row["service_id"], row["address"], row["state"]): row for row in rows}
    max_age, due, unchanged = timedelta(days=step["max_age_days"]), [], 0
    for each in jobs:
        last = settled.get((each["service_id"], each["spec"]["address"], each["spec"]["digests"][1]))
        if (
            last is None
            or _has_turn(last, each["asset_id"], max_age)
            or (last["open_checks"] and not isinstance(tool.runner, Probe))
        ):
            due.append(each)
        else:
            unchanged += 1
            if only := _keep_selected(last["open_checks"], each["spec"]["service"], step["config"]):
                due.append(each | {"spec": each["spec"] | {"only": only, "digests": [options]}})
    await conn.execute(_COUNT, step["run_id"], step["step_id"], unchanged)
    return due


async def select_ports(conn: Connection, step: Record, jobs: list[Subject]) -> None:
    """Add `spec.digests` to jobs that scan the default ports, and `spec.ports` if they need another list.

    An address always gets the common and its known ports. A scan by change adds the others only if the
    address's turn has come, or if no scan of them has reached it since its newest service appeared.
    """
    values = {name: [each[name] for each in jobs] for name in ("asset_id", "spec")}
    values |= {name: step[name] for name in ("workspace_id", "tool_id")}
    options, default, narrowed = _hash(step["config"]), set(parse_ports(None)), 0
    max_age = timedelta(days=step["max_age_days"] or 0)
    rows = await query.fetch_records(conn, _PORT_SCANS, options=options, **values)
    for each, last in zip(jobs, rows, strict=True):
        known = set(last["ports"] or ())
        unusual = sorted(known - default)[:_MAX_KNOWN_PORTS]
        at = last["checked_at" if last["opened_at"] else "settled_at"]
        is_current = max_age and at and at >= (last["opened_at"] or at)
        each["spec"] = each["spec"] | {"digests": [options, "default"]}
        if is_current and not _has_turn({**last, "settled_at": at}, each["asset_id"], max_age):
            ports = builtin_ports("common").union(known & default, unusual)
            each["spec"] |= {"ports": format_ports(sorted(ports)), "digests": [options]}
            narrowed += 1
        elif unusual:
            each["spec"]["ports"] = format_ports(sorted(default.union(unusual)))
    await conn.execute(_COUNT, step["run_id"], step["step_id"], narrowed)


def _has_turn(last: Record | Mapping[str, Any], asset_id: UUID, max_age: timedelta) -> bool:
    """Return whether a result would be too old at the next scan, or its host's place in the cycle has come.

    The next scan is expected after the same interval as this one. The places spread the load over the days.
    """
    now, settled_at = last["now"], last["settled_at"]
    interval = now - min(last["seen_before"] or now, now)
    if now - settled_at + interval > max_age + _JITTER:
        return True
    start: datetime = last["first_seen"] + max_age * (asset_id.int % _PHASES) / _PHASES
    return bool((now - start) // max_age > (settled_at - start) // max_age)


def _keep_selected(check_ids: list[str], service: str | None, config: Mapping[str, Any]) -> list[str]:
    if check_ids:  # A service that has got a password may still face the internet.
        table = list_classes()["exposed-services"].values()
        check_ids = sorted({*check_ids, *(each.id for each in table if service in each.services)})
    # A new login, for example, may leave out the metrics.
    check_ids = sorted(set(check_ids).union(*map(get_lesser_checks, check_ids)))
    known = config.get("only") or {*builtin_checks(), *(each["id"] for each in config.get("checks") or ())}
    return [each for each in check_ids if each in known and each not in (config.get("skip") or ())]


@lru_cache(maxsize=4_096)
def _hash_checks(tool: str, port: int, service: str | None) -> str:
    """Hash a tool's built-in checks that may apply to a service, and the code that runs them."""
    own = (each for each in builtin_checks().values() if each.tool == tool)
    applicable = (each for each in own if not each.tcp or port in each.ports or service in each.services)
    return _hash([get_release((".py",)), *map(_hash_check, applicable)])


@cache
def _hash_check(check: Check) -> str:
    """Hash what a check sends and matches, but not its wording."""
    return _hash(repr(replace(check, **_NO_WORDING)))


def _hash(value: object) -> str:
    return digest(json.dumps(value, sort_keys=True))[:12].hex()
