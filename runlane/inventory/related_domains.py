# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Domains outside the targets that a host's certificate or redirect names, and the decisions about them.

A related domain is only a row of this list. Nothing scans it until somebody accepts it as a target.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import datetime
from enum import StrEnum
from typing import Final, Literal
from uuid import UUID

from pydantic import computed_field
from sqlalchemy import Integer, Text, case, cast, func, select, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, NotFound
from runlane.core.hosts import MalformedHost, normalize_name
from runlane.core.read_models import described, internal, read_model
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import related_domains, targets
from runlane.inventory.merging.mentions import Doubt, Lead
from runlane.inventory.merging.observations import MergeTracker
from runlane.inventory.targets.overlaps import lock_for_addition
from runlane.inventory.targets.service import create_target, find_target

MAX_PENDING_PER_HOST: Final = 100
"""Undecided domains for which one host is the evidence. A hostile server can name any number."""

_DOUBTS: Final = {
    Doubt.PROVIDER: "It belongs to a well-known provider.",
    Doubt.PLACEHOLDER: "It is a placeholder or a name for local use.",
    Doubt.SIGN_IN: "The redirect leads to a sign-in, which a provider may run.",
    Doubt.SHARED_CERTIFICATE: "The certificate may belong to a provider or its other customers.",
}


class RelatedStatus(StrEnum):
    PENDING = "pending"
    ACCEPTED = "accepted"
    REJECTED = "rejected"


@read_model
class RelatedDomain:
    """A registrable domain outside the targets that a certificate or redirect of a host names."""

    id: UUID
    value: str
    status: RelatedStatus
    network_id: UUID | None = described("The internal network in which it was seen.")
    kind: Literal["certificate", "redirect"]
    host: str = described("The host whose certificate or redirect is the evidence.")
    name: str = described("The name in that certificate or redirect.")
    doubt: Doubt | None = described("A reason to think that somebody else owns the domain.")
    domain_count: int = internal()
    first_seen: datetime
    last_seen: datetime
    decided_by: str | None
    decided_at: datetime | None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def evidence(self) -> str:
        if self.kind == "redirect":
            return f"{self.host} redirects to {self.name}."
        total = f", among {self.domain_count:,} domains" if self.domain_count > 2 else ""
        limit = f" At most {MAX_PENDING_PER_HOST} of them wait here at a time."
        text = f"The certificate of {self.host} names {self.name}{total}."
        return text + limit if self.domain_count > MAX_PENDING_PER_HOST else text

    @computed_field(description="`doubt` in words.")  # type: ignore[prop-decorator]
    @property
    def warning(self) -> str | None:
        return _DOUBTS[self.doubt] if self.doubt else None


def _is_covered_sql(network: str) -> str:
    place = f'(SELECT l.workspace_id, runlane_path({network}, l.name) COLLATE "C" AS path {AS_LOOKUP})'
    return f"EXISTS (SELECT FROM {place} place, {containing_sql('place')} o)"


_LEAD_COLUMNS: Final = """job_id uuid, workspace_id uuid, target_id uuid, asset_id uuid, at timestamptz,
  domain text, name text, kind text, doubt text, domain_count int"""

# Merges of other targets see the same domains. They skip a locked row, because waiting could deadlock.
_SUGGEST: Final = f"""
WITH leads AS (
  SELECT l.*, l.domain AS value, t.network_id, coalesce(a.value, t.value) AS host
  FROM {query.unnest_sql("l", _LEAD_COLUMNS)}
  CROSS JOIN {lookup_sql("targets", "id = l.target_id")} t
  LEFT JOIN {lookup_sql("assets", "id = l.asset_id", "value")} a ON true
  WHERE NOT {_is_covered_sql("t.network_id")} AND (t.network_id IS NULL OR NOT {_is_covered_sql("NULL")})
), best AS MATERIALIZED (
  SELECT DISTINCT ON (workspace_id, value) l.*, (
    SELECT id FROM related_domains WHERE workspace_id = l.workspace_id AND value = l.value) AS known_id
  FROM leads l ORDER BY workspace_id, value, doubt IS NOT NULL, at DESC, host, kind, name
), known AS MATERIALIZED (
  SELECT b.*, r.status = 'pending' AND r.doubt IS NOT NULL AND b.doubt IS NULL AS is_stronger
  FROM best b, LATERAL (SELECT * FROM related_domains WHERE id = b.known_id FOR UPDATE SKIP LOCKED) r
), seen AS (
  UPDATE related_domains r SET last_seen = k.at FROM known k
  WHERE r.id = k.known_id AND NOT k.is_stronger AND r.last_seen < k.at
), strengthened AS (
  UPDATE related_domains r SET (network_id, kind, host, name, doubt, domain_count, last_seen) =
    (k.network_id, k.kind, k.host, k.name, NULL, k.domain_count, greatest(r.last_seen, k.at))
  FROM known k WHERE r.id = k.known_id AND k.is_stronger
), fresh AS MATERIALIZED (
  SELECT b.*, row_number() OVER (PARTITION BY workspace_id, host ORDER BY doubt IS NOT NULL, value) + (
    SELECT count(*) FROM related_domains
    WHERE workspace_id = b.workspace_id AND host = b.host AND status = 'pending'
  ) <= {MAX_PENDING_PER_HOST} AS fits
  FROM best b WHERE known_id IS NULL
), added AS (
  INSERT INTO related_domains (workspace_id, network_id, value, kind, host, name, doubt, domain_count,
                               first_seen, last_seen)
  SELECT workspace_id, network_id, value, kind, host, name, doubt, domain_count, at, at
  FROM fresh WHERE fits AND $may_add
  ORDER BY workspace_id, value
  ON CONFLICT (workspace_id, value) DO NOTHING
)
SELECT DISTINCT workspace_id, job_id, fits FROM fresh
"""

_IS_TARGET: Final = (
    select(targets.c.id)
    .filter_by(workspace_id=related_domains.c.workspace_id, value=related_domains.c.value, deleted_at=None)
    .exists()
)
_STATUS: Final = case((_IS_TARGET, RelatedStatus.ACCEPTED.value), else_=related_domains.c.status)
"""A domain that became a target in another way counts as accepted."""

ORDERS: Final[Orders] = {
    "confidence": (cast(related_domains.c.doubt.is_(None), Integer), related_domains.c.id),
    "created_at": (related_domains.c.id,),
    "value": (related_domains.c.value, related_domains.c.id),
}


def _select(workspace_id: UUID) -> Statement:
    statement = select(*query.columns(related_domains, RelatedDomain, status=_STATUS))
    return statement.where(related_domains.c.workspace_id == workspace_id)


async def suggest_domains(conn: Connection, tracker: MergeTracker) -> None:
    """Store the domains of a merge's leads that no target contains, each with its strongest evidence.

    A decided domain keeps its status. Jobs whose host has too many pending domains are noted in `tracker`.
    """
    found = [(job, lead) for job, mentions in tracker.mentions.values() for lead in mentions.leads]
    arrays = query.arrays((lead for _, lead in found), *Lead._fields)
    jobs = ((job.job_id, job.workspace_id, job.target_id, job.asset_id, job.observed_at) for job, _ in found)
    arrays |= query.arrays(jobs, "job_id", "workspace_id", "target_id", "asset_id", "at")
    fresh = await query.fetch_records(conn, _SUGGEST, **arrays, may_add=False) if found else []
    # A transaction merges several times, so two could deadlock even if each insert is sorted. A lock other
    # than the findings' would not help, because a merge takes that one before or after this.
    if growing := [row["workspace_id"] for row in fresh if row["fits"]]:
        await locks.lock_findings(conn, growing)
        fresh = await query.fetch_records(conn, _SUGGEST, **arrays, may_add=True)
    tracker.with_omitted_domains.update(row["job_id"] for row in fresh if not row["fits"])


async def list_related_domains(
    conn: Connection, workspace_id: UUID, status: RelatedStatus, page: PageRequest
) -> Page[RelatedDomain]:
    """List the related domains of one status. By default, those without a warning come first."""
    statement = _select(workspace_id).where(_STATUS.in_([status.value]))
    return await fetch_page(conn, statement, ORDERS, page, RelatedDomain)


async def get_related_domains(
    conn: Connection, workspace_id: UUID, keys: Collection[str]
) -> list[RelatedDomain]:
    """Return the related domains with these names or IDs, sorted, or raise `related_domain.not_found`."""
    wanted = set(map(_normalize, keys))
    matches = query.any_of(related_domains.c.value, wanted) | query.any_of(
        cast(related_domains.c.id, Text), wanted
    )
    statement = _select(workspace_id).where(matches).order_by(related_domains.c.value)
    found = await query.fetch_all(conn, statement, RelatedDomain)
    if missing := wanted - {key for row in found for key in (row.value, str(row.id))}:
        detail = f"Related domain '{min(missing)}' not found. See `runlane api GET related-domains`."
        raise NotFound(detail, code="related_domain.not_found")
    return found


async def accept_domains(
    conn: Connection, workspace_id: UUID, keys: Collection[str], audit: AuditContext
) -> list[RelatedDomain]:
    """Make each domain a target, in the network of its evidence. Rejected ones can be accepted. Idempotent.

    Raises:
        NotFound: `related_domain.not_found`.
        Invalid, PolicyLifted: As for `create_target`.
    """
    await lock_for_addition(conn, workspace_id)
    domains = await get_related_domains(conn, workspace_id, keys)
    await _decide(conn, workspace_id, domains, RelatedStatus.ACCEPTED, audit)
    for domain in domains:
        network = str(domain.network_id) if domain.network_id else None
        if await find_target(conn, workspace_id, domain.value, network) is None:
            await create_target(conn, workspace_id, domain.value, network, audit)
    return await get_related_domains(conn, workspace_id, keys)


async def reject_domains(
    conn: Connection, workspace_id: UUID, keys: Collection[str], audit: AuditContext
) -> list[RelatedDomain]:
    """Mark domains as not the workspace's, so that they are never suggested again. Idempotent.

    Raises:
        NotFound: `related_domain.not_found`.
        Conflict: `related_domain.is_target`.
    """
    domains = await get_related_domains(conn, workspace_id, keys)
    await _decide(conn, workspace_id, domains, RelatedStatus.REJECTED, audit)
    decided = await get_related_domains(conn, workspace_id, keys)
    if kept := [domain.value for domain in decided if domain.status != RelatedStatus.REJECTED]:
        detail = f"'{kept[0]}' is a target. To stop scanning it, use `runlane target delete {kept[0]}`."
        raise Conflict(detail, code="related_domain.is_target")
    return decided


async def _decide(
    conn: Connection,
    workspace_id: UUID,
    domains: Sequence[RelatedDomain],
    status: RelatedStatus,
    audit: AuditContext,
) -> None:
    action = AuditAction.DOMAIN_ACCEPT if status is RelatedStatus.ACCEPTED else AuditAction.DOMAIN_REJECT
    subject = names.workspace_subject(workspace_id)
    for domain in domains:  # In the order of their names, so that two requests cannot deadlock.
        statement = (
            update(related_domains)
            .filter_by(workspace_id=workspace_id, id=domain.id)
            .where(related_domains.c.status != status.value)
            .values(status=status.value, decided_by=audit.name, decided_at=func.clock_timestamp())
        )
        if await query.execute(conn, statement):
            entry = AuditEntry(action, workspace_id, subject, ordinal=None, value=domain.value)
            await record_audit(conn, audit, entry)


def _normalize(key: str) -> str:
    with suppress(MalformedHost):
        return normalize_name(key)
    return key
