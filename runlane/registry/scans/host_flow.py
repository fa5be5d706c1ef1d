# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The flow of hosts through a run's scan steps.

A step starts while the steps before it are still running, once their `tolerance` keeps them from failing.
It is then *flowing*: each pass admits the hosts that all those steps are done with, and lists them in
`step_hosts`. When those steps have no work left, `admission` creates the jobs of the remaining hosts.

A scan also finds names, in certificates and links. The steps of a run that can do so stay open until all
are drained, and then take these late names in another round.

The time between passes grows with a run's age, which bounds its history.

Source: `docs/concepts/architecture.md`, "Life of a job".
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.db import commands, query
from runlane.db.connection import Connection, Record
from runlane.db.containment import contained_sql, run_assets_sql, run_ranges_sql
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.jobs import admission
from runlane.registry.lifecycle.guards import COMPLETED, LIVE_JOB
from runlane.registry.lifecycle.states import StepStatus
from runlane.registry.lifecycle.waits import has_live_jobs
from runlane.registry.runs.run_states import load_steps
from runlane.scanning.tools import Category, FanOut
from runlane_sdk._engine.step_graph import Condition, Step, find_upstream, tolerated_failures

MAX_LATE_ROUNDS: Final = 3
"""Rounds of late names per run. With a wildcard record, links could lead to new names without end."""

# A finished job that has been rerun counts twice, which only delays the next step.
_OUTLOOK: Final = f"""
SELECT count(*) FILTER (WHERE generation = 0), count(*) FILTER (WHERE status = {COMPLETED}),
  count(*) FILTER (WHERE {LIVE_JOB} OR status = 'failed'), count(*) FILTER (WHERE status = 'cancelled')
FROM jobs WHERE run_id = $1 AND step_id = $2
"""

_TOOLS: Final = f"""
SELECT s.step_id, t.fans_out, t.category, s.late_round,
  t.category = '{Category.PORTS_SCANNER}' AND NOT h.is_exact AND EXISTS (
    SELECT FROM {run_ranges_sql("h.id")} r WHERE r.kind = 'domain' {AS_LOOKUP}) AS finds_names
FROM run_steps s JOIN tools t ON t.id = s.tool_id JOIN job_histories h ON h.id = s.run_id
WHERE s.run_id = $1
"""

# `$unadmitted` are the earlier steps that have yet to create some of their jobs.
_WAITING_HOSTS: Final = f"""
WITH busy AS MATERIALIZED (
  SELECT DISTINCT host FROM jobs j, LATERAL (
    SELECT j.asset_id UNION ALL SELECT jsonb_array_elements_text(j.spec -> 'shared_with')::uuid) x (host)
  WHERE j.run_id = $run_id AND j.step_id = ANY ($earlier) AND j.{LIVE_JOB}
)
SELECT DISTINCT ON (a.id) a.id, b.host IS NULL AND NOT EXISTS (
    SELECT FROM unnest($unadmitted::text[]) earlier WHERE NOT EXISTS (
      SELECT FROM step_hosts WHERE (run_id, step_id, asset_id) = ($run_id, earlier, a.id) {AS_LOOKUP})),
  CASE WHEN $shares_jobs THEN
    ARRAY[a.value, lower(rtrim(a.records -> 'CNAME' ->> 0, '.'))] || ARRAY(
      SELECT host(unnest(a.addresses))
      UNION ALL SELECT host(address) FROM ports
      WHERE a.addresses = '{{}}' AND workspace_id = a.workspace_id AND asset_id = a.id AND closed_at IS NULL)
  END
FROM run_steps s, {run_assets_sql("$run_id")} a LEFT JOIN busy b ON b.host = a.id
WHERE (s.run_id, s.step_id) = ($run_id, $step_id) AND a.created_at > coalesce(s.late_since, '-infinity')
  AND NOT EXISTS (
    SELECT FROM step_hosts WHERE (run_id, step_id, asset_id) = ($run_id, $step_id, a.id) {AS_LOOKUP})
ORDER BY a.id
"""

_SET_FLOWING: Final = f"""
UPDATE run_steps SET is_flowing = $3, scope_as_of = clock_timestamp()
WHERE run_id = $1 AND step_id = $2 AND status = '{StepStatus.RUNNING}'
"""

_SHARDS: Final = """
SELECT workflow_id FROM run_shards WHERE run_id = $1 AND step_id = ANY ($2) AND closed_at IS NULL
"""

_START_ROUND: Final = f"""
WITH scope AS (
  SELECT min(scope_as_of) AS since FROM run_steps WHERE run_id = $run_id AND step_id = ANY ($of_hosts)
)
UPDATE run_steps s
SET late_round = late_round + 1, late_since = since, scope_as_of = clock_timestamp(), admit_cursor = NULL,
  admitted_at = NULL,
  is_flowing = EXISTS (SELECT FROM run_needs WHERE (run_id, step_id) = ($run_id, s.step_id))
FROM scope
WHERE run_id = $run_id AND step_id = ANY ($step_ids) AND EXISTS (
  SELECT FROM {run_ranges_sql("$run_id")} t, {contained_sql("t")} a
  WHERE t.kind = 'domain' AND a.run_id = $run_id
    AND a.created_at > since AND a.value <> t.value)
RETURNING true
"""


@dataclass(slots=True)
class FlowResult:
    """What one pass over a run's steps did."""

    has_changed: bool = False
    """Whether a step started, got jobs or is now ready to create them."""
    has_more: bool = False
    """Whether more hosts are ready than one transaction admits."""
    held: list[str] = field(default_factory=list)
    """The steps that must stay open although they may have no work left."""
    drained: set[str] = field(default_factory=set)
    """The running scan steps that had all their jobs, and none unfinished, when the pass began."""


async def pass_hosts_on(conn: Connection, run_id: UUID) -> tuple[FlowResult, list[Step]]:
    """Give each of a run's scan steps the hosts that are ready for it, and start it if necessary.

    Also returns the run's steps afterwards. Safe to repeat.
    """
    await admission.lock_admission(conn, run_id)
    await conn.execute("SELECT FROM job_histories WHERE id = $1 FOR SHARE", run_id)
    steps = await load_steps(conn, run_id)
    result = await _Pass(conn, run_id, steps, await conn.fetch(_TOOLS, run_id)).run()
    return result, await load_steps(conn, run_id)


class _Pass:
    def __init__(
        self, conn: Connection, run_id: UUID, steps: Sequence[Step], tools: Sequence[Record]
    ) -> None:
        self._conn = conn
        self._run_id = run_id
        self._tools = {row["step_id"]: row for row in tools}
        by_id = {step.step_id: step for step in steps}
        needs = {step.step_id: step.needs for step in steps}
        self._earlier = {each: [by_id[u] for u in find_upstream(needs, each)] for each in needs}
        scans = (step for step in steps if step.is_scan and not step.copied_from)
        self._scans = sorted(scans, key=lambda s: len(self._earlier[s.step_id]))
        self._verdicts: dict[str, bool] = {}
        self._result = FlowResult()
        self._drained = self._result.drained

    async def run(self) -> FlowResult:
        fed = []
        for step in self._scans:
            if step.status is StepStatus.RUNNING and step.is_admitted:
                if not await has_live_jobs(self._conn, self._run_id, step.step_id):
                    self._drained.add(step.step_id)
            elif (step.is_flowing or await self._may_start(step)) and await self._feed(step):
                fed.append(step.step_id)
        self._result.has_changed = bool(fed)
        if shards := await query.fetch_values(self._conn, _SHARDS, self._run_id, fed) if fed else None:
            await commands.nudge_nowait(self._conn, shards)
        if await self._takes_late_names():
            if len(self._drained) == len(self._scans):
                self._result.has_changed = await self._start_round()
            if self._result.has_changed or len(self._drained) < len(self._scans):
                self._result.held = [step.step_id for step in self._scans]
        return self._result

    async def _may_start(self, step: Step) -> bool:
        """Return whether a step may start before those that it needs have ended."""
        running = [each for each in self._earlier[step.step_id] if each.status is not StepStatus.COMPLETED]
        if step.status is not StepStatus.WAITING or step.condition is not Condition.SUCCESS or not running:
            return False
        if not all(each.status is StepStatus.RUNNING and each.passes_hosts_on for each in running):
            return False
        return all([await self._is_succeeding(each) for each in running])

    async def _is_succeeding(self, step: Step) -> bool:
        """Return whether a running step would complete even if all its unfinished jobs failed."""
        if step.step_id not in self._verdicts:
            ((total, completed, at_risk, cancelled),) = await self._conn.fetch(
                _OUTLOOK, self._run_id, step.step_id
            )
            is_safe = at_risk <= tolerated_failures(step.tolerance, total) and (completed or not cancelled)
            self._verdicts[step.step_id] = bool(is_safe)
        return self._verdicts[step.step_id]

    async def _feed(self, step: Step) -> bool:
        """Admit the hosts that are ready for a step. Return whether anything changed."""
        busy = [
            each
            for each in self._earlier[step.step_id]
            if each.status is StepStatus.RUNNING and each.step_id not in self._drained
        ]
        # Names come first, because they show which hosts have the same address and must share their jobs.
        if busy and any(self._tools[each.step_id]["fans_out"] == FanOut.TARGETS for each in (step, *busy)):
            return False
        hosts = await self._select_ready_hosts(step, busy) if busy else []
        if busy and not hosts:
            return False
        await admission.open_step(self._conn, self._run_id, step.step_id)
        await self._conn.execute(_SET_FLOWING, self._run_id, step.step_id, bool(busy))
        if hosts:
            await admission.admit_hosts(self._conn, self._run_id, step.step_id, hosts)
        return True

    async def _select_ready_hosts(self, step: Step, busy: Sequence[Step]) -> list[UUID]:
        tool = self._tools[step.step_id]
        rows = await query.fetch_records(
            self._conn,
            _WAITING_HOSTS,
            run_id=self._run_id,
            step_id=step.step_id,
            earlier=[each.step_id for each in busy],
            unadmitted=[each.step_id for each in busy if not each.is_admitted],
            shares_jobs=tool["fans_out"] != FanOut.WEB_SERVICES and tool["category"] != Category.HTTP_PROBE,
        )
        ready = {host for host, is_ready, _ in rows if is_ready}
        hosts: list[UUID] = []
        for group in _group_hosts({host: list(filter(None, keys or ())) for host, _, keys in rows}):
            if ready.issuperset(group):
                if len(hosts) >= admission.CHUNK_SIZE:
                    self._result.has_more = True
                    break
                hosts += group
        return hosts

    async def _takes_late_names(self) -> bool:
        """Return whether the scan steps may get another round. None of them may fail or wait for a task."""
        if not any(
            row["finds_names"] and row["late_round"] < MAX_LATE_ROUNDS for row in self._tools.values()
        ):
            return False
        for step in self._scans:
            if (
                not step.passes_hosts_on
                or step.condition is not Condition.SUCCESS
                or step.status not in (StepStatus.WAITING, StepStatus.RUNNING)
                or not all(e.is_scan or e.status is StepStatus.COMPLETED for e in self._earlier[step.step_id])
                or (step.step_id in self._drained and not await self._is_succeeding(step))
            ):
                return False
        return True

    async def _start_round(self) -> bool:
        step_ids = [step.step_id for step in self._scans]
        of_hosts = [each for each in step_ids if self._tools[each]["fans_out"] != FanOut.TARGETS]
        values = {"run_id": self._run_id, "step_ids": step_ids, "of_hosts": of_hosts}
        if is_started := bool(await query.fetch_value(self._conn, _START_ROUND, **values)):
            await self._conn.execute("DELETE FROM step_hosts WHERE run_id = $1", self._run_id)
        return is_started


def _group_hosts(keys: dict[UUID, list[str]]) -> list[list[UUID]]:
    """Group the hosts that have an address or a canonical name in common, directly or through others."""
    by_key: dict[str, list[UUID]] = defaultdict(list)
    for host, own in keys.items():
        for key in own:
            by_key[key].append(host)
    groups, seen = [], set()
    for first in keys:
        if first not in seen:
            seen.add(first)
            groups.append(group := [first])
            for host in group:  # It grows meanwhile.
                others = {other for key in keys[host] for other in by_key.pop(key, ())} - seen
                seen |= others
                group.extend(others)
    return groups
