"""The sites that get a run's credentials.

They are written into the run's definition when a request or a schedule starts it. A rerun, rescan or retest
copies that definition, so a host does not get credentials merely because it is looked at again.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from sqlalchemy import select

from runlane.core.errors import Invalid
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import run_steps, targets
from runlane.inventory.scopes import Scope, is_pattern
from runlane.registry.definitions.model import Definition
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools.login_sites import MAX_LOGIN_SITES, LoginSites, list_credential_headers
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.urls import parse_url

_REQUESTED_SITES: Final = """
SELECT DISTINCT coalesce(j.spec ->> 'url', (SELECT url FROM asset_services WHERE id = j.service_id))
FROM jobs j
WHERE j.workspace_id = $1 AND j.run_id = $2 AND j.step_id = $3 AND j.spec ->> 'host' = ANY ($4)
  AND j.attempt > 0 AND j.status <> 'skipped' AND coalesce(j.reason, '') <> ALL ($5)
"""


def has_login(tool_id: str, options: Mapping[str, Any]) -> bool:
    """Return whether a step has credentials for the sites that it scans. A connector handles its own."""
    return tool_id in TOOLS and bool(list_credential_headers(options))


async def add_login_sites(
    conn: Connection, workspace_id: UUID, definition: Definition, scope: Scope, urls: Sequence[str] = ()
) -> Definition:
    """Set `login_sites` in the steps that have credentials and lack it.

    The sites are the targets and hosts that the resolved `scope` names one by one, `urls` and the steps'
    `start_urls`. A range, wildcard, tag or project names none.

    Raises:
        Invalid: `run.too_large` if that is more than `MAX_LOGIN_SITES`; `definition.too_large`.
    """
    steps = [step for step in definition.scan_steps if has_login(step.tool_id, step.config)]
    unset = [step.step_id for step in steps if step.config.get("login_sites") is None]
    if not unset:
        return definition
    statement = select(targets.c.value).filter_by(workspace_id=workspace_id)
    named = await query.fetch_values(conn, statement.where(query.any_of(targets.c.id, scope.targets)))
    sites = {host for host in (*named, *scope.hosts) if not is_pattern(host)}
    sites.update(parse_url(url).origin for url in urls)
    for step in steps:
        options: Mapping[str, Any] = step.config
        sites.update(parse_url(url).origin for url in options.get("start_urls") or ())
    if len(sites) > MAX_LOGIN_SITES:
        detail = (
            f"The run would send its credentials to {len(sites)} sites. "
            f"List at most {MAX_LOGIN_SITES} in the option 'login_sites'."
        )
        raise Invalid(detail, code="run.too_large", fields={"config": detail})
    config = {step_id: {"login_sites": sorted(sites)} for step_id in unset}
    return await run_in_thread(workspace_id, lambda: definition.with_config(config))


async def list_login_sites(conn: Connection, workspace_id: UUID, run_id: UUID) -> list[str] | None:
    """Return the origins to which a run has sent credentials, or None if it had none."""
    statement = select(*run_steps.c["step_id", "tool_id", "config"])
    rows = await query.fetch_records(conn, statement.filter_by(workspace_id=workspace_id, run_id=run_id))
    steps = [row for row in rows if has_login(row["tool_id"], row["config"])]
    origins = set()
    for step in steps:
        allowed = LoginSites.parse(step["config"].get("login_sites"))
        hosts = [site.host for site in allowed.sites]
        unreached = [JobReason.UNREACHABLE, JobReason.UNRESOLVED]
        texts = await query.fetch_values(
            conn, _REQUESTED_SITES, workspace_id, run_id, step["step_id"], hosts, unreached
        )
        for url in map(parse_url, filter(None, texts)):
            if url.scheme in allowed.list_schemes(url.host, url.port):
                origins.add(url.origin)
    return sorted(origins) if steps else None
