"""Bind each secret to the destinations to which definitions, schedules, sources and runs send it."""

import logging
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from alembic import op
from sqlalchemy import Connection, text

from migrations.sql import execute

revision = "secret_bindings"
down_revision = "key_holders"

TABLE = """
CREATE TABLE secret_bindings (
  workspace_id uuid NOT NULL REFERENCES workspaces (id) ON DELETE CASCADE,
  secret text NOT NULL,
  destination text NOT NULL,
  PRIMARY KEY (workspace_id, secret, destination)
);
COMMENT ON TABLE secret_bindings IS 'A destination to which the secret of that name may be sent.';

CALL runlane_enable_row_security('secret_bindings');
GRANT SELECT, INSERT, UPDATE, DELETE ON secret_bindings TO runlane_system, runlane_api;
CREATE POLICY tenant ON secret_bindings TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
"""

SOURCES = "SELECT workspace_id, secret, 'source ' || name FROM sources WHERE secret IS NOT NULL"
CONNECTORS = "SELECT slug, tool_id FROM connectors"
DEFINITIONS = """
SELECT workspace_id, body FROM workflow_definitions
WHERE workspace_id IS NOT NULL AND deleted_at IS NULL AND jsonb_path_exists(body, '$.**.secret_ref')
"""
RUNS = """
SELECT DISTINCT workspace_id, definition - 'name' FROM job_histories
WHERE jsonb_path_exists(definition, '$.**.secret_ref')
"""
SCHEDULES = """
SELECT s.workspace_id, s.run, coalesce(d.body, s.run -> 'definition'), ARRAY(
  SELECT value FROM targets WHERE workspace_id = s.workspace_id AND s.run #> '{scope,targets}' ? id::text)
FROM schedules s LEFT JOIN workflow_definitions d ON d.workspace_id = s.workspace_id AND d.deleted_at IS NULL
  AND s.run ->> 'definition' IN (d.name, d.id::text)
WHERE s.deleted_at IS NULL AND jsonb_path_exists(jsonb_build_array(s.run, d.body), '$.**.secret_ref')
"""
BIND = "INSERT INTO secret_bindings VALUES (:workspace_id, :secret, :destination) ON CONFLICT DO NOTHING"
BIND_NETWORKS = """
INSERT INTO secret_bindings
SELECT DISTINCT b.workspace_id, b.secret, b.destination || ' in ' || n.name
FROM secret_bindings b JOIN targets t ON t.workspace_id = b.workspace_id AND t.deleted_at IS NULL
JOIN internal_networks n ON n.id = t.network_id, LATERAL substr(b.destination, 6) AS host
WHERE b.destination ^@ 'host ' AND CASE t.kind
  WHEN 'domain' THEN right('.' || host, length(t.value) + 1) = '.' || t.value
  ELSE runlane_is_in_network(host, t.value) END
"""
BOUND = """
SELECT w.name, secret, string_agg(destination, ', ' ORDER BY destination)
FROM secret_bindings b JOIN workspaces w ON w.id = b.workspace_id GROUP BY 1, 2 ORDER BY 1, 2
"""

type Step = tuple[str, dict[str, Any]]
"""A tool and its options."""


def upgrade() -> None:
    execute(TABLE)
    bind_existing_uses(op.get_bind())
    for workspace, secret, destinations in op.get_bind().execute(text(BOUND)):
        message = "In the workspace %s, '%s' is now bound to: %s."
        logging.getLogger(__name__).warning(message, workspace, secret, destinations)


def bind_existing_uses(conn: Connection) -> None:
    def fetch(sql: str) -> list[Any]:
        return list(conn.execute(text(sql)))

    slugs = {name: slug for slug, tool_id in fetch(CONNECTORS) for name in (slug, tool_id)}
    plans = [
        (owner, _list_steps(body, {}), list[str]()) for owner, body in fetch(RUNS) + fetch(DEFINITIONS)
    ] + [
        (owner, _list_steps(body, run.get("config") or {}), [*named, *run["scope"].get("hosts", ())])
        for owner, run, body, named in fetch(SCHEDULES)
    ]
    uses = {tuple(row) for row in fetch(SOURCES)}
    uses |= {(owner, *use) for owner, steps, named in plans for use in _list_uses(steps, named, slugs)}
    if uses:
        columns = ("workspace_id", "secret", "destination")
        conn.execute(text(BIND), [dict(zip(columns, use, strict=True)) for use in uses])
        conn.execute(text(BIND_NETWORKS))


def _list_steps(definition: object, overrides: Mapping[str, dict[str, Any]]) -> list[Step]:
    """A built-in definition is only a name. Its steps have no secrets or sites, except by overrides."""
    jobs = definition.get("jobs") if isinstance(definition, dict) else None
    shared = overrides.get("*", {})
    return [
        (step.get("run", ""), (step.get("config") or {}) | shared | overrides.get(step_id, {}))
        for step_id, step in (jobs or {each: {} for each in overrides}).items()
        if not step.get("run", "").startswith("task:")
    ]


def _list_uses(steps: list[Step], named: list[str], slugs: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """`named` are the hosts of a schedule's scope."""
    resolvers = [f"resolver {options['resolver']}" for _, options in steps if options.get("resolver")]
    logins = [options for tool, options in steps if tool not in slugs and options.get("headers")]
    default = [each for each in named if not ("/" in each or each.startswith("*."))]
    default += [url for options in logins for url in options.get("start_urls") or ()]
    for tool, options in steps:
        routes: list[tuple[object, str]] = [(options, f"connector {slugs[tool]}")] if tool in slugs else []
        if not routes:
            sites = default if options.get("login_sites") is None else options["login_sites"]
            destinations = [*_list_hosts(sites), *(resolvers if sites else ())]
            routes += [(options.get("headers"), each) for each in destinations]
            routes += [
                (keys, f"provider {name}") for name, keys in dict(options.get("providers") or {}).items()
            ]
        yield from ((secret, destination) for value, destination in routes for secret in _list_secrets(value))


def _list_hosts(sites: Iterable[str]) -> Iterator[str]:
    for site in sites:
        host = (urlsplit(site).hostname or "") if "://" in site else site.strip("[]")
        try:
            address = ip_address(host)
            host = str(getattr(address, "ipv4_mapped", None) or address)
        except ValueError:
            # Python's codec `idna` would turn a name with ß into another domain.
            labels = unicodedata.normalize("NFKC", host).lower().rstrip(".").split(".")
            host = ".".join(x if x.isascii() else f"xn--{x.encode('punycode').decode()}" for x in labels)
        yield f"host {host}"
        if site.lower().startswith("http://"):
            yield f"unencrypted {host}"


def _list_secrets(value: object) -> Iterator[str]:
    if isinstance(value, dict) and isinstance(value.get("secret_ref"), str):
        yield value["secret_ref"]
    elif isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _list_secrets(each)
