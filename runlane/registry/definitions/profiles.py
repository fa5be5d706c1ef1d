"""Storage of config profiles, which steps use as defaults.

A run copies the options when it starts, so changing or deleting a profile affects only later runs.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

import orjson
from sqlalchemy import delete, select, tuple_
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.offload import run_in_thread
from runlane.core.secret_refs import find_secret_names
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import config_profiles, secrets
from runlane.registry.definitions import connectors
from runlane.registry.definitions.model import (
    INLINE_CREDENTIAL_ERROR,
    Definition,
    StepDefinition,
    validate_options,
)
from runlane.registry.definitions.permission import check_permission
from runlane.scanning.tools import TOOLS
from runlane.scanning.tools.connectors import Connector

QUOTA: Final = Quota("config_profile", config_profiles, 500)
MAX_OPTIONS_BYTES: Final = 64 * 1024

ORDERS: Final[Orders] = {
    "created_at": (config_profiles.c.id,),
    "name": (config_profiles.c.name, config_profiles.c.id),
    "tool": (config_profiles.c.tool_id, config_profiles.c.id),
}


@dataclass(frozen=True, slots=True)
class NewProfile:
    """A request to save a config profile for the tool `tool_id`."""

    workspace_id: UUID
    tool_id: str
    name: str
    options: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class ConfigProfileRow:
    """A stored config profile, unique by workspace, tool and name."""

    id: UUID
    workspace_id: UUID
    tool_id: str
    name: str
    options: dict[str, object]
    created_at: datetime


_COLUMNS: Final = query.columns(config_profiles, ConfigProfileRow)
_TOOL_AND_NAME: Final = tuple_(config_profiles.c.tool_id, config_profiles.c.name)


async def save_profile(conn: Connection, request: NewProfile, audit: AuditContext) -> ConfigProfileRow:
    """Create a config profile, or replace its options.

    Idempotent. An audit event is written only if something changed.

    Raises:
        Invalid: `tool.unknown`; `config_profile.invalid`, listing every invalid option;
            `definition.inline_secret`, if inline credentials are the only errors; `config_profile.too_large`.
        Conflict: `config_profile.too_many`.
        Forbidden: `run.intrusive`.
    """
    connector = await _find_connector(conn, request)
    await run_in_thread(request.workspace_id, lambda: _validate_options(request, connector))
    tool_id = request.tool_id if connector is None else connector.tool_id
    step = StepDefinition(request.tool_id, request.name, tool_id, config=request.options, connector=connector)
    check_permission([step], may_intrude=audit.may_intrude)
    # The profile being replaced does not count, so it can be updated when the quota is full.
    await QUOTA.reserve(conn, request.workspace_id, _TOOL_AND_NAME.not_in([(tool_id, request.name)]))
    options = dict(request.options)
    is_changed = query.old(config_profiles.c.options).is_distinct_from(config_profiles.c.options)
    (record,) = await query.fetch_records(
        conn,
        insert(config_profiles)
        .values(workspace_id=request.workspace_id, tool_id=tool_id, name=request.name, options=options)
        .on_conflict_do_update(index_elements=["workspace_id", "tool_id", "name"], set_={"options": options})
        .returning(*_COLUMNS, is_changed.label("is_changed")),
    )
    profile = query.to_row(record, ConfigProfileRow)
    if record["is_changed"]:
        await _audit(conn, profile, audit, AuditAction.CONFIG_PROFILE)
    return profile


async def delete_profile(
    conn: Connection, workspace_id: UUID, profile_id: UUID, audit: AuditContext
) -> ConfigProfileRow:
    """Delete a config profile.

    Scan definitions that still refer to it can no longer be started.

    Raises:
        NotFound: `config_profile.not_found`.
    """
    statement = (
        delete(config_profiles)
        .where(config_profiles.c.workspace_id == workspace_id, config_profiles.c.id == profile_id)
        .returning(*_COLUMNS)
    )
    row = await query.fetch_optional(conn, statement, ConfigProfileRow)
    profile = require_found(row, "config_profile", profile_id, "See `runlane config profile list`.")
    await _audit(conn, profile, audit, AuditAction.CONFIG_PROFILE_DELETE)
    return profile


async def list_profiles(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[ConfigProfileRow]:
    """Return one page of a workspace's config profiles, newest first."""
    statement = select(*_COLUMNS).where(config_profiles.c.workspace_id == workspace_id)
    return await fetch_page(conn, statement, ORDERS, page, ConfigProfileRow)


async def with_profiles(conn: Connection, workspace_id: UUID, definition: Definition) -> Definition:
    """Return a copy of a scan definition with the options of each step's config profile filled in.

    Raises:
        Invalid: `config_profile.unknown`, listing every step whose profile is missing;
            `definition.too_large`.
    """
    references = {
        step.step_id: (step.tool_id, step.config_profile) for step in definition.steps if step.config_profile
    }
    if not references:
        return definition
    statement = select(*_COLUMNS).where(
        config_profiles.c.workspace_id == workspace_id, _TOOL_AND_NAME.in_(set(references.values()))
    )
    profiles = await query.fetch_all(conn, statement, ConfigProfileRow)
    options = {(profile.tool_id, profile.name): profile.options for profile in profiles}
    errors = {
        f"jobs.{step_id}.config_profile": f"Tool '{tool_id}' has no config profile '{name}'."
        for step_id, (tool_id, name) in references.items()
        if (tool_id, name) not in options
    }
    if errors:
        detail = "The definition refers to unknown config profiles. See `runlane config profile list`."
        raise Invalid(detail, code="config_profile.unknown", fields=errors)
    return definition.with_profiles(options)


async def require_secrets(conn: Connection, workspace_id: UUID, definition: Definition) -> None:
    """Raise `secret.unknown` if a step's tool options refer to a secret that does not exist."""
    by_step = {step.step_id: find_secret_names(step.config) for step in definition.steps}
    if not (referenced := frozenset().union(*by_step.values())):
        return
    statement = select(secrets.c.name).filter_by(workspace_id=workspace_id)
    existing = set(await query.fetch_values(conn, statement.where(query.any_of(secrets.c.name, referenced))))
    errors = {
        f"jobs.{step_id}.config": f"Unknown secrets: {', '.join(sorted(missing))}"[:300]
        for step_id, used in by_step.items()
        if (missing := used - existing)
    }
    if errors:
        detail = "The options refer to unknown secrets. Create them with `runlane config secret set`."
        raise Invalid(detail, code="secret.unknown", fields=errors)


async def _find_connector(conn: Connection, request: NewProfile) -> Connector | None:
    """Return the connector that a config profile is for, or None if its tool is built in."""
    if request.tool_id in TOOLS:
        return None
    found = await connectors.resolve_connectors(conn, request.workspace_id, [request.tool_id])
    if request.tool_id not in found:
        detail = f"Unknown tool '{request.tool_id}'. Use a built-in tool or a registered connector."
        raise Invalid(detail, code="tool.unknown", fields={"tool": detail})
    return found[request.tool_id]


def _validate_options(request: NewProfile, connector: Connector | None) -> None:
    errors = validate_options(request.tool_id, request.options, connector)
    if errors and all(error is INLINE_CREDENTIAL_ERROR for error in errors.values()):
        raise Invalid(INLINE_CREDENTIAL_ERROR, code="definition.inline_secret", fields=errors)
    if errors:
        detail = f"The options are not valid for tool '{request.tool_id}'."
        raise Invalid(detail, code="config_profile.invalid", fields=errors)
    if (size := len(orjson.dumps(request.options))) > MAX_OPTIONS_BYTES:
        detail = f"The options take {size} bytes as JSON. Reduce them to at most {MAX_OPTIONS_BYTES}."
        raise Invalid(detail, code="config_profile.too_large", fields={"options": detail})


async def _audit(conn: Connection, row: ConfigProfileRow, audit: AuditContext, action: AuditAction) -> None:
    subject, value = names.config_profile_subject(row.id), f"{row.tool_id}: {row.name}"
    await record_audit(conn, audit, AuditEntry(action, row.workspace_id, subject, ordinal=None, value=value))
