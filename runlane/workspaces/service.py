"""Workspaces: the tenants."""

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from uuid import UUID

from runlane.bus import outbox
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.core.names import validate_resource_name
from runlane.db import commands, locks
from runlane.db.connection import Connection
from runlane.events import EVENT_CATALOG, envelope
from runlane.events.payloads.administration import WorkspaceCreated, WorkspaceUpdated


async def create_workspace(conn: Connection, name: str, networks: Sequence[str] = ()) -> UUID:
    """Makes a workspace whose targets may lie in these networks besides global addresses.

    Names are labels for people, but two alike help nobody.

    Raises:
        Invalid: `workspace.name`, `name.ambiguous`, `workspace.network`.
        Conflict: `workspace.duplicate`.
    """
    if not 1 <= len(name) <= 200 or not name.isprintable():
        detail = "a name has 1 to 200 printable characters"
        raise Invalid(detail, code="workspace.name", fields={"name": detail})
    validate_resource_name(name)
    cidrs = _parse(networks)
    # One maker of a name at a time: there is no unique index that would say no to the second.
    await locks.lock(conn, f"workspace/{name}")
    if await _find(conn, name) is not None:
        raise Conflict(f"there is a workspace {name} already", code="workspace.duplicate")
    workspace_id: UUID = await conn.fetchval(
        "INSERT INTO workspaces (name, allowed_networks) VALUES ($1, $2::text[]::cidr[]) RETURNING id",
        name,
        cidrs,
    )
    created = envelope(
        EVENT_CATALOG.workspace.created,
        WorkspaceCreated(workspace_id=workspace_id, name=name),
        workspace_id=workspace_id,
        subject=names.workspace_subject(workspace_id),
    )
    await outbox.insert(conn, [created])
    return workspace_id


async def find_workspace(conn: Connection, name_or_id: str) -> UUID:
    """Finds a workspace by its id or name.

    Raises:
        NotFound: `workspace.not_found`.
    """
    try:
        wanted = UUID(name_or_id)
    except ValueError:
        found = await _find(conn, name_or_id)
    else:
        found = await conn.fetchval("SELECT id FROM workspaces WHERE id = $1 AND deleted_at IS NULL", wanted)
    if found is None:
        raise NotFound(f"no workspace {name_or_id}", code="workspace.not_found")
    return found


async def allow_networks(conn: Connection, workspace_id: UUID, networks: Sequence[str]) -> None:
    """Adds networks to those that a workspace may scan; safe to repeat.

    Raises:
        Invalid: `workspace.network`.
    """
    name = await conn.fetchval(
        """
        UPDATE workspaces
        SET allowed_networks =
          (SELECT array_agg(DISTINCT n) FROM unnest(allowed_networks || $2::text[]::cidr[]) n)
        WHERE id = $1 AND NOT allowed_networks @> $2::text[]::cidr[]
        RETURNING name
        """,
        workspace_id,
        _parse(networks),
    )
    if name is not None:
        await _tell_updated(conn, workspace_id, name, ["allowed_networks"])


@dataclass(frozen=True, slots=True)
class WorkspacePolicy:
    """What a workspace may do; None leaves as it is."""

    allow_shared: bool | None = None
    """Whether shared scan workers may take its jobs."""
    shared_slot_share: float | None = None
    """Share of the slots of shared workers that it may hold while others wait."""
    max_open_runs: int | None = None


async def update_policy(conn: Connection, workspace_id: UUID, rules: WorkspacePolicy) -> WorkspacePolicy:
    """Changes what a workspace may do, from the next dispatch, claim and start on; answers what holds now.

    Raises:
        Invalid: `workspace.share`, `workspace.open_runs`.
    """
    share, most = rules.shared_slot_share, rules.max_open_runs
    if share is not None and not 0 < share <= 1:
        raise Invalid("a share is above 0 and at most 1", code="workspace.share")
    if most is not None and most < 1:
        raise Invalid("one run at least must be possible", code="workspace.open_runs")
    (row,) = await conn.fetch(
        """
        UPDATE workspaces SET allow_shared = coalesce($2, allow_shared),
          shared_slot_share = coalesce($3, shared_slot_share), max_open_runs = coalesce($4, max_open_runs)
        WHERE id = $1
        RETURNING name, allow_shared, shared_slot_share, max_open_runs, old.allow_shared AS was_allow_shared,
          old.shared_slot_share AS was_shared_slot_share, old.max_open_runs AS was_max_open_runs
        """,
        workspace_id,
        rules.allow_shared,
        share,
        most,
    )
    if rules.allow_shared is not None:
        blocked = await conn.fetch(
            "SELECT id FROM job_histories WHERE workspace_id = $1 AND closed_at IS NULL", workspace_id
        )
        await commands.nudge_runs(conn, [run["id"] for run in blocked])
    holding = {rule: row[rule] for rule in ("allow_shared", "shared_slot_share", "max_open_runs")}
    changes = [rule for rule, value in holding.items() if value != row[f"was_{rule}"]]
    if changes:
        await _tell_updated(conn, workspace_id, row["name"], changes)
    return WorkspacePolicy(**holding)


async def _tell_updated(conn: Connection, workspace_id: UUID, name: str, changes: Sequence[str]) -> None:
    updated = envelope(
        EVENT_CATALOG.workspace.updated,
        WorkspaceUpdated(workspace_id=workspace_id, name=name, changes=tuple(changes)),
        workspace_id=workspace_id,
        subject=names.workspace_subject(workspace_id),
        ordinal=str(await conn.fetchval("SELECT uuidv7()")),
    )
    await outbox.insert(conn, [updated])


async def _find(conn: Connection, name: str) -> UUID | None:
    found: UUID | None = await conn.fetchval(
        "SELECT id FROM workspaces WHERE name = $1 AND deleted_at IS NULL ORDER BY id LIMIT 1", name
    )
    return found


def _parse(networks: Sequence[str]) -> list[str]:
    parsed: list[str] = []
    for text in networks:
        try:
            parsed.append(str(ip_network(text)))
        except ValueError as error:
            raise Invalid(f"{text!r} is not a network: {error}", code="workspace.network") from error
    return parsed
