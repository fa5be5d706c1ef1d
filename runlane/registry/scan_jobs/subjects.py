# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The subjects of a step: which targets, hosts, services or findings get a job.

This serves scan steps, and task steps with a `for_each` over the inventory. Each `step` is the row that
`admission` has locked. A step reads the inventory as it was when the step started (`scope_as_of`).

A port scan gets one job per IP address of an asset, because each address may be excluded from scanning or
need different workers; `port_jobs` then combines and splits them, and `check_jobs` does the same for checks.
An excluded host still gets a job, marked as skipped, so that operators can see it.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Final
from uuid import UUID

from runlane.core.addresses import is_internal_only, parse_address
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.containment import containing_sql, run_assets_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.findings.conditions import IS_OPEN
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.merging.service_checks import ROTATING_CATEGORIES
from runlane.registry.definitions.connectors import get_tool
from runlane.registry.lifecycle.new_jobs import JobChunk, Subject
from runlane.registry.policies import exclusions
from runlane.registry.scan_jobs import check_jobs, port_jobs, rotation, scope
from runlane.scanning.tools import Category, FanOut, Tool
from runlane.scanning.tools.harmless import may_send_to
from runlane.scanning.tools.portlists import PRINTER_PORTS
from runlane.scanning.tools.products import NON_WEB_SERVICES
from runlane.scanning.tools.targets import TargetKind
from runlane.scanning.tools.workloads import scans_port_list
from runlane_sdk._engine.step_graph import INVENTORY_SUBJECTS, WORKFLOW_TOOLSET

MAX_LISTED_ASSETS: Final = 5_000
"""A run with more assets finds them by walking the workspace's, instead of sorting its own for each chunk."""

_ASSET_IDS: Final = f"SELECT ARRAY(SELECT a.id FROM {run_assets_sql('$run_id')} a LIMIT $limit + 1)"

# AS_LOOKUP keeps the order, so that LIMIT ends the lookups.
_WALKED: Final = {
    table: f"""(
  SELECT * FROM {table} WHERE workspace_id = $workspace_id AND id > $after ORDER BY id {AS_LOOKUP})"""
    for table in ("assets", "asset_services")
} | {
    "locations": f"""(
  SELECT l.* FROM (SELECT id FROM vulnerabilities WHERE workspace_id = $workspace_id AND id > $after
                   ORDER BY id {AS_LOOKUP}) v,
    {lookup_sql("finding_locations", "finding_id = v.id")} l)"""
}

_LISTED: Final = {
    "assets": f"(SELECT * FROM assets WHERE id = ANY ($asset_ids) AND id > $after ORDER BY id {AS_LOOKUP})",
    "asset_services": f"""(
  SELECT s.* FROM assets a,
    {lookup_sql("asset_services", "workspace_id = a.workspace_id AND asset_id = a.id")} s
  WHERE a.id = ANY ($asset_ids) AND s.id > $after ORDER BY s.id {AS_LOOKUP})""",
    "locations": f"""(
  SELECT l.* FROM assets a, {of_host_sql("a.workspace_id", "a.id")} l
  WHERE a.id = ANY ($asset_ids) AND l.finding_id > $after ORDER BY l.finding_id {AS_LOOKUP})""",
}


def _zone_sql(name: str) -> str:
    """Build SQL for the widest `*.DOMAIN` above a name that the run selected in the target `t`."""
    return f"""(
  SELECT right({name}, min(length(zone)))
  FROM string_to_array({name}, '.') labels, generate_subscripts(labels, 1) n,
    array_to_string(labels[n:], '.') zone,
    {lookup_sql("run_hosts", "(run_id, target_id, host) = ($run_id, t.id, '*.' || zone)")} selected)"""


# An asset is scanned once, for the most specific of the run's targets that selects it.
# One that the run names is tried even if it is gone, so that the run reports why it was not scanned.
_TARGET_OF_ASSET = f"""JOIN LATERAL (
  SELECT t.id, t.network_id, h.is_exact, h.port, r.is_partial, r.zone,
    t.kind = 'cidr' OR a.value = t.value OR r.is_listed AS is_named
  FROM job_histories h, {containing_sql("a")} t, LATERAL (
    SELECT is_partial, EXISTS (
      SELECT FROM run_hosts WHERE run_id = $run_id AND target_id = t.id AND host = a.value {AS_LOOKUP}
    ) AS is_listed, CASE WHEN is_partial AND t.kind = 'domain' THEN {_zone_sql("a.value")} END AS zone
    FROM run_targets WHERE run_id = $run_id AND target_id = t.id {AS_LOOKUP}) r
  WHERE h.id = $run_id AND (r.is_listed OR NOT r.is_partial OR r.zone IS NOT NULL)
  ORDER BY t.path DESC LIMIT 1
) t ON a.enabled AND (t.is_named OR a.gone_at IS NULL AND NOT t.is_exact)
  AND ($late_since::timestamptz IS NULL
       OR a.run_id = $run_id AND a.created_at > $late_since AND NOT t.is_named)
  AND NOT EXISTS (
    SELECT FROM step_hosts WHERE (run_id, step_id, asset_id) = ($run_id, $step_id::text, a.id) {AS_LOOKUP})"""

_OPEN_SERVICES = f"""FROM {{asset_services}} s
CROSS JOIN {lookup_sql("assets", "id = s.asset_id")} a
{_TARGET_OF_ASSET}
WHERE s.closed_at IS NULL AND s.first_seen <= $scope_as_of AND s.port = coalesce(t.port, s.port)
  AND s.port NOT BETWEEN {PRINTER_PORTS[0]} AND {PRINTER_PORTS[-1]}"""

_SERVICE = """s.id AS subject_id, t.id AS target_id, a.id AS asset_id, s.id AS service_id, t.network_id,
       jsonb_build_object('host', a.value, 'kind', 'host', 'port', s.port, 'tls', s.is_tls,
                          'service', s.service,
                          'products', ARRAY(SELECT s.product WHERE s.product IS NOT NULL
                                            UNION SELECT x.name FROM technologies x
                                            WHERE x.workspace_id = s.workspace_id AND x.service_id = s.id
                                              AND x.gone_at IS NULL ORDER BY 1 LIMIT 100),
                          'address', host(CASE WHEN s.address = ANY (a.addresses) THEN s.address
                                               ELSE a.addresses[1] END))
         || jsonb_strip_nulls(jsonb_build_object(
           'is_exact', nullif(t.is_partial AND t.zone IS NULL, false), 'zone', t.zone))"""

_START_CURSOR: Final = UUID(int=0)
"""An initial cursor that sorts before every id. Unlike NULL, it lets a cached plan seek in the index."""

_SUBJECTS: Final = {
    # With a join instead of lookups, every chunk would read the whole selection.
    # Each `*.DOMAIN` is searched like a target. A tool that can resolve one name gets a job for each single
    # host that no such search covers.
    FanOut.TARGETS: f"""
(SELECT r.target_id AS subject_id, r.target_id, NULL::uuid AS asset_id, NULL::uuid AS service_id, network_id,
        jsonb_build_object('host', t.value, 'kind', t.kind,
                           'address', CASE WHEN t.kind = 'ip' THEN t.value END) AS spec
 FROM run_targets r
 CROSS JOIN LATERAL (
   SELECT * FROM targets t
   WHERE t.id = r.target_id AND t.deleted_at IS NULL AND t.created_at <= $scope_as_of {AS_LOOKUP}
 ) t
 WHERE r.run_id = $run_id AND r.target_id > $after AND NOT r.is_partial
 ORDER BY r.target_id LIMIT $chunk_size)
UNION ALL
(SELECT x.id, t.id, NULL::uuid, NULL::uuid, t.network_id,
        jsonb_build_object('host', ltrim(x.host, '*.'), 'kind', t.kind, 'address', NULL)
          || CASE WHEN x.host ^@ '*.' THEN jsonb_build_object('zone', t.zone) ELSE '{{"is_exact": true}}' END
 FROM run_hosts x
 CROSS JOIN LATERAL (
   SELECT t.*, r.is_partial, (SELECT is_exact FROM job_histories WHERE id = $run_id),
     {_zone_sql("x.host")} AS zone
   FROM targets t JOIN run_targets r ON r.run_id = $run_id AND r.target_id = x.target_id
   WHERE t.id = x.target_id AND t.deleted_at IS NULL AND t.kind = 'domain' {AS_LOOKUP}
 ) t
 WHERE x.run_id = $run_id AND x.id > $after AND CASE
   WHEN x.host ^@ '*.' THEN $finds_names AND t.is_partial AND NOT t.is_exact AND x.host = '*.' || t.zone
   WHEN t.is_exact THEN $resolves_one_name AND (t.is_partial OR x.host <> t.value)
   ELSE $resolves_one_name AND t.is_partial AND t.zone IS NULL END
 ORDER BY x.id LIMIT $chunk_size)
ORDER BY subject_id
LIMIT $chunk_size""",
    FanOut.HOSTS: f"""
SELECT a.id AS subject_id, t.id AS target_id, a.id AS asset_id, NULL::uuid AS service_id, t.network_id,
       jsonb_build_object('host', a.value, 'kind', 'host', 'address', host(a.addresses[1])) AS spec,
       a.addresses,
       -- An alias that this run has not seen may since have moved.
       CASE WHEN a.last_seen >= (SELECT created_at FROM job_histories WHERE id = $run_id)
            THEN lower(rtrim(a.records -> 'CNAME' ->> 0, '.')) END AS cname
FROM {{assets}} a
{_TARGET_OF_ASSET}
WHERE a.created_at <= $scope_as_of OR t.is_named
ORDER BY a.id
LIMIT $chunk_size""",
    FanOut.SERVICES: f"""
SELECT {_SERVICE} AS spec,
       (SELECT o.attributes ->> 'service' FROM run_observations o
        WHERE o.run_id = $run_id AND o.entry_id = s.id) AS confirmed_service
{_OPEN_SERVICES} AND s.protocol = 'tcp'
ORDER BY s.id
LIMIT $chunk_size""",
    FanOut.WEB_SERVICES: f"""
SELECT {_SERVICE} || jsonb_build_object('url', s.url) AS spec
{_OPEN_SERVICES} AND s.web_seen_at IS NOT NULL
ORDER BY s.id
LIMIT $chunk_size""",
}

_LATE_NAMES: Final = f"""
SELECT a.id AS subject_id, t.id AS target_id, NULL::uuid AS asset_id, NULL::uuid AS service_id, t.network_id,
       jsonb_build_object('host', a.value, 'kind', 'domain', 'address', NULL, 'is_exact', true) AS spec
FROM {{assets}} a
{_TARGET_OF_ASSET}
WHERE $resolves_one_name AND a.created_at <= $scope_as_of
ORDER BY a.id
LIMIT $chunk_size"""

# `spec.subject` becomes the task's argument. See the models in `runlane_sdk.models`.
_TASK_SUBJECTS: Final = {
    "host": f"""
SELECT a.id AS subject_id, t.id AS target_id, a.id AS asset_id, NULL::uuid AS service_id, t.network_id,
       jsonb_build_object('host', a.value, 'address', host(a.addresses[1]), 'subject', (
         SELECT to_jsonb(x) FROM (SELECT a.id, a.value, a.addresses, a.tags) x)) AS spec
FROM {{assets}} a
{_TARGET_OF_ASSET}
WHERE a.created_at <= $scope_as_of OR t.is_named
ORDER BY a.id
LIMIT $chunk_size""",
    "service": f"""
SELECT s.id AS subject_id, t.id AS target_id, a.id AS asset_id, s.id AS service_id, t.network_id,
       s.web_seen_at IS NULL AND s.tls IS NULL AND own.address IS NOT NULL AS is_shared,
       jsonb_build_object('host', a.value, 'address', host(own.address), 'port', s.port, 'subject', (
         SELECT to_jsonb(x) FROM (SELECT s.id, a.value AS host, own.address, s.port, s.protocol, s.service,
                                         s.product, s.version, s.url, s.title) x)) AS spec
FROM {{asset_services}} s
CROSS JOIN {lookup_sql("assets", "id = s.asset_id")} a
LEFT JOIN LATERAL (SELECT s.address WHERE s.address = ANY (a.addresses)) own ON true
{_TARGET_OF_ASSET}
WHERE s.closed_at IS NULL AND s.first_seen <= $scope_as_of
ORDER BY s.id
LIMIT $chunk_size""",
    "finding": f"""
SELECT DISTINCT ON (l.finding_id) l.finding_id AS subject_id, t.id AS target_id, a.id AS asset_id,
       l.service_id, t.network_id,
       jsonb_build_object('host', a.value, 'address', host(l.address), 'port', v.port, 'subject', (
         SELECT to_jsonb(x) FROM (
           SELECT v.id, v.check_id, v.name, v.effective_severity AS severity, v.status, a.value AS host,
                  v.port, l.url, v.cve, v.evidence, v.remediation, v.first_seen, v.last_seen) x)) AS spec
FROM {{locations}} l
CROSS JOIN {lookup_sql("assets", "id = l.asset_id")} a
{_TARGET_OF_ASSET}
CROSS JOIN {finding_sql("l")} v
WHERE l.status = 'open' AND v.{IS_OPEN} AND v.first_seen <= $scope_as_of
ORDER BY l.finding_id, a.id <> v.asset_id
LIMIT $chunk_size""",
}


def has_exclusions_sql(step: str) -> str:
    """Build a SQL condition for whether a step's new jobs need `skip_excluded`. `step` is a table alias."""
    return exclusions.exists_sql(f"{step}.workspace_id", f"{step}.run_id")


async def skip_excluded(conn: Connection, job_ids: list[UUID]) -> None:
    """Mark those of the new jobs as skipped whose hosts are excluded from scanning."""
    await exclusions.skip_excluded(conn, job_ids)


def scans_targets(step: Record) -> bool:
    """Return whether a step scans whole targets. Such a step prepares them as it reaches them."""
    return bool(step["toolset"] != WORKFLOW_TOOLSET and step["fans_out"] == FanOut.TARGETS)


def has_assets(step: Record) -> bool:
    """Return whether each job of a step belongs to an asset."""
    return step["for_each"] in INVENTORY_SUBJECTS or step["fans_out"] != FanOut.TARGETS


async def plan_chunk(conn: Connection, step: Record, chunk_size: int) -> JobChunk | None:
    """Return the jobs for a step's next subjects, or None if their targets are not all prepared yet."""
    tool = await get_tool(conn, step["tool_id"]) if step["toolset"] != WORKFLOW_TOOLSET else None
    subjects, is_done = await _fetch_subjects(conn, step, tool, chunk_size)
    if step["is_unprepared"] and scans_targets(step):
        target_ids = [subject["target_id"] for subject in subjects]
        if not await scope.prepare_listed_targets(conn, step["run_id"], target_ids):
            return None
    cursor = subjects[-1]["subject_id"] if subjects else None
    return JobChunk(step, await _plan_jobs(conn, step, tool, subjects), cursor, is_done)


async def plan_hosts(conn: Connection, step: Record, asset_ids: Sequence[UUID]) -> JobChunk:
    """Return the jobs of a flowing scan step for these hosts."""
    statement = _SUBJECTS[step["fans_out"]].format_map(_LISTED)
    params = {name: step[name] for name in ("run_id", "step_id", "scope_as_of", "late_since")}
    subjects = await query.fetch_records(
        conn, statement, after=_START_CURSOR, chunk_size=None, asset_ids=asset_ids, **params
    )
    jobs = await _plan_jobs(conn, step, await get_tool(conn, step["tool_id"]), subjects)
    return JobChunk(step, jobs, None, is_done=False)


async def _fetch_subjects(
    conn: Connection, step: Record, tool: Tool | None, chunk_size: int
) -> tuple[list[Record], bool]:
    """Return the next chunk of subjects, and whether it is the last.

    Only the assets of one chunk can share a port scan, so such a chunk grows while it has few addresses.
    """
    sql, params = await _choose_statement(conn, step, tool)
    params |= {"run_id": step["run_id"], "scope_as_of": step["scope_as_of"], "chunk_size": chunk_size}
    subjects: list[Record] = []
    while True:
        after = subjects[-1]["subject_id"] if subjects else step["admit_cursor"] or _START_CURSOR
        page = await query.fetch_records(conn, sql, after=after, **params)
        subjects += page
        if len(page) < chunk_size or not _is_port_scan(step):
            return subjects, len(page) < chunk_size
        addresses = {row["spec"]["address"] or row["cname"] or row["subject_id"] for row in subjects}
        if len(addresses) >= chunk_size or len(subjects) >= port_jobs.MAX_SHARING_ASSETS:
            return subjects, False


async def _choose_statement(
    conn: Connection, step: Record, tool: Tool | None
) -> tuple[str, dict[str, object]]:
    """Return the query for a step's subjects, and the parameters that only this query has."""
    statement = _SUBJECTS[step["fans_out"]] if tool else _TASK_SUBJECTS[step["for_each"]]
    params: dict[str, object] = {name: step[name] for name in ("step_id", "late_since")}
    if tool and step["fans_out"] == FanOut.TARGETS:
        option: dict[str, object] = {"resolves_one_name": tool.resolves_one_name}
        if step["late_since"] is None:
            return statement, option | {"finds_names": tool.category is Category.SUBDOMAINS}
        statement, params = _LATE_NAMES, params | option
    ids = await query.fetch_value(conn, _ASSET_IDS, run_id=step["run_id"], limit=MAX_LISTED_ASSETS)
    if len(ids) > MAX_LISTED_ASSETS:
        return statement.format_map(_WALKED), params | {"workspace_id": step["workspace_id"]}
    return statement.format_map(_LISTED), params | {"asset_ids": ids}


def _is_port_scan(step: Record) -> bool:
    return (step["category"], step["fans_out"]) == (Category.PORTS_SCANNER, FanOut.HOSTS)


async def _plan_jobs(
    conn: Connection, step: Record, tool: Tool | None, rows: Sequence[Record]
) -> list[Subject]:
    """Return the jobs that a step gets for these subjects. Scan jobs say which workers may run them."""
    if not rows:
        return []
    found = [dict(row) for row in rows]
    if tool is None:
        return _select_task_subjects(found)
    jobs = _put_crowded_first(await _select_subjects(conn, step, tool, found))
    allowed = tuple(step["allowed_networks"])
    is_private = step["workspace_only"] or any(name in step["config"] for name in tool.private_options)
    return [job | {"workspace_only": is_private or _needs_own_worker(job["spec"], allowed)} for job in jobs]


def _needs_own_worker(spec: Mapping[str, str | None], allowed: tuple[str, ...]) -> bool:
    """Return whether a job's IP address is internal, so that only the workspace's own workers may scan it.

    Host names are not resolved here. A shared worker checks them itself, and refuses to scan a name that
    resolves to an internal address.
    """
    address = spec["address"] or (None if spec["kind"] == TargetKind.DOMAIN else spec["host"])
    return bool(allowed and address) and is_internal_only(str(address), allowed)


async def _select_subjects(
    conn: Connection, step: Record, tool: Tool, subjects: list[Subject]
) -> list[Subject]:
    """Return the jobs that a tool gets for these targets, assets or services."""
    if _is_port_scan(step):
        subjects = await port_jobs.plan_port_jobs(conn, step, tool, subjects)
        if scans_port_list(tool) and step["config"].get("ports") is None:
            await rotation.select_ports(conn, step, subjects)
    elif tool.category is Category.HTTP_PROBE:
        # Only this run's identification counts, because a web server may have taken over the port.
        subjects = [each for each in subjects if each.get("confirmed_service") not in NON_WEB_SERVICES]
    elif subjects and tool.category is Category.VULNERABILITIES:
        subjects = await check_jobs.split_checks(conn, step, tool, subjects)
    if tool.names_only:
        subjects = [each for each in subjects if parse_address(each["spec"]["host"]) is None]
    if tool.fans_out is FanOut.SERVICES and not step["config"].get("intrusive"):
        subjects = [each for each in subjects if may_send_to(each["spec"]["port"], each["spec"]["service"])]
    subjects = [each for each in subjects if tool.accepts(each["spec"], step["config"])]
    if subjects and tool.category is Category.VULNERABILITIES:
        subjects = await check_jobs.share_checks(conn, step, tool, subjects)
        await check_jobs.add_intents(conn, step, tool, subjects)
    if subjects and subjects[0]["service_id"] and tool.category in ROTATING_CATEGORIES:
        return await rotation.select_due(conn, step, tool, subjects)
    return subjects


def _put_crowded_first(subjects: list[Subject]) -> list[Subject]:
    """Order jobs by the hosts behind their address. These share its rate, and so decide when a run ends."""
    hosts = defaultdict[str, set[str]](set)
    for each in subjects:
        if address := each["spec"].get("address"):
            hosts[address].update((str(each["asset_id"]), *each["spec"].get("shared_with", ())))
    crowds = Counter[UUID]()  # By asset, so that the jobs of a site stay together.
    for each in subjects:
        crowd = len(hosts.get(each["spec"].get("address"), ()))
        crowds[each["asset_id"]] = max(1, crowd, crowds[each["asset_id"]])
    return sorted(subjects, key=lambda each: -crowds[each["asset_id"]])


def _select_task_subjects(subjects: list[Subject]) -> list[Subject]:
    """Keep one of the hosts that reach a service which does not depend on a name."""
    unique: dict[object, Subject] = {}
    for each in subjects:
        spec, key = each["spec"], each["subject_id"]
        if each.get("is_shared"):
            key = (each["network_id"], spec["address"], spec["port"], spec["subject"]["protocol"])
        unique.setdefault(key, each)
    return list(unique.values())
