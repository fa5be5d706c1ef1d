# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queue worker's part of a sync. It reads all of a source, and only then stores it, in one transaction.

Any client can enqueue a `sync_source` item, but only the one in `sources.item_id` has an effect.
"""

import asyncio
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from sqlalchemy import select

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.inventory import TargetWithheld
from runlane.clients.egress_policy import EgressPolicy
from runlane.clients.ssrf_guard import open_client
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.core.errors import Invalid, Refused
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql
from runlane.db.tables import sources, targets
from runlane.inventory.merging.origins import Listing, record_listing
from runlane.inventory.merging.planner_statistics import analyze_outgrown_tables
from runlane.inventory.protection import PolicyLifted
from runlane.inventory.sources import aws, marks, providers, service
from runlane.inventory.sources.handlers import SYNC
from runlane.inventory.sources.model import (
    ADDRESS,
    HOST,
    KINDS,
    ZONE,
    Inventory,
    Record,
    SourceKind,
    build_inventory,
    check_size,
    fail,
)
from runlane.inventory.sources.service import Source
from runlane.inventory.targets.host_targets import find_host_targets, outermost_hosts
from runlane.inventory.targets.networks import get_address_space
from runlane.inventory.targets.overlaps import lock_for_addition
from runlane.inventory.targets.service import ImportRequest, import_targets
from runlane.scanning.tools.targets import MAX_LINES, FileFormat, parse_target
from runlane.work.functions import CallContext, WorkerFunctions
from runlane.work.payloads import SourceSync
from runlane.workspaces.secrets import decrypt_secrets

READ_TIMEOUT_S: Final = 1_500
STATEMENT_TIMEOUT_S: Final = 300
MAX_REPORTED_RECORDS: Final = 5

READERS: Final[Mapping[SourceKind, providers.Reader]] = {
    SourceKind.ZONE_FILE: providers.read_zone_file,
    SourceKind.LIST: providers.read_list,
    SourceKind.ROUTE53: aws.read_route53,
    SourceKind.CLOUDFLARE: providers.read_cloudflare,
    SourceKind.POWERDNS: providers.read_powerdns,
    SourceKind.AWS_ADDRESSES: aws.read_addresses,
    SourceKind.CERTIFICATE_TRANSPARENCY: providers.read_certificate_logs,
}

# An address that left the account is remembered for as long as a DNS record points to it.
_ADD_RECORDS: Final = """
MERGE INTO source_records r
USING unnest($3::text[], $4::text[], $5::text[], $6::bool[], $7::bool[])
  AS n (name, type, value, is_dangling, is_outside)
ON r.workspace_id = $1 AND r.source_id = $2 AND (r.name, r.type, r.value) = (n.name, n.type, n.value)
WHEN NOT MATCHED THEN
  INSERT (workspace_id, source_id, name, type, value, is_dangling, is_outside, path)
  VALUES ($1, $2, n.name, n.type, n.value, n.is_dangling, n.is_outside, runlane_path($8, n.name))
WHEN MATCHED AND (r.is_released OR r.is_dangling <> n.is_dangling OR r.is_outside <> n.is_outside) THEN
  UPDATE SET is_released = false, is_outside = n.is_outside,
    is_dangling = CASE WHEN $9 THEN n.is_dangling ELSE r.is_dangling END
"""
_REMOVE_RECORDS: Final = f"""
WITH unlisted AS (
  SELECT name, type, value FROM source_records WHERE workspace_id = $1 AND source_id = $2
  EXCEPT SELECT * FROM unnest($3::text[], $4::text[], $5::text[])
)
MERGE INTO source_records r USING unlisted n
ON r.workspace_id = $1 AND r.source_id = $2 AND (r.name, r.type, r.value) = (n.name, n.type, n.value)
WHEN MATCHED AND r.type = '{ADDRESS}' AND (cardinality($6::text[]) = 0 OR r.value = ANY($6))
  AND EXISTS (SELECT FROM source_records p WHERE p.workspace_id = $1 AND p.value = r.name) THEN
  UPDATE SET is_released = true
WHEN MATCHED THEN DELETE
"""

# A cloud address that left the account may have a new owner. It is scanned only if a user's target has it.
_SWITCH_ADDRESSES: Final = f"""
UPDATE assets a SET enabled = NOT a.enabled
FROM asset_origins o
WHERE o.workspace_id = $1 AND o.kind = 'source' AND o.reference = $2
  AND a.workspace_id = $1 AND a.id = o.asset_id
  AND a.enabled <> (
    EXISTS (SELECT FROM source_records r WHERE r.workspace_id = $1 AND r.path = a.path AND NOT r.is_released)
    OR EXISTS (SELECT FROM {containing_sql("a")} t WHERE array_to_string(t.tags, ' ') !~ '(^| )source:'))
"""


@dataclass(frozen=True, slots=True)
class SourceSyncer:
    keyring: Keyring
    policy: EgressPolicy
    ca_file: str = ""

    def register(self, functions: WorkerFunctions) -> None:
        functions.add_function(SYNC, self._sync)

    async def _sync(self, call: CallContext, _: SourceSync) -> None:
        is_current = (sources.c.workspace_id == call.workspace_id, sources.c.item_id == call.item_id)
        current = service.SOURCES.where(*is_current)
        async with call.pool.acquire() as conn:
            if not (source := await query.fetch_optional(conn, current, Source)):
                return
            file = await query.fetch_value(conn, select(sources.c.file).where(*is_current))
            secret = await self._get_secret(conn, source)
        records = await self._read(source, secret, file)
        inventory = await run_in_thread(source.workspace_id, lambda: build_inventory(records))
        async with call.pool.acquire() as conn, conn.transaction():
            source = await query.fetch_optional(conn, current.with_for_update(of=sources), Source)
            if source and source.status == "syncing":
                await _store(conn, source, inventory)

    async def _get_secret(self, conn: Connection, source: Source) -> str:
        if not source.secret:
            return ""
        found = await decrypt_secrets(conn, self.keyring, source.workspace_id, [source.secret])
        if found.missing:
            raise fail(f"Secret '{source.secret}' not found. Create it with `runlane config secret set`.")
        # An HTTP library's error about a malformed header would quote the value.
        if not re.fullmatch(r"[ -~]+", secret := found.values[source.secret].strip()):
            raise fail(f"Secret '{source.secret}' must be one line of ASCII text. Set it again.")
        return secret

    async def _read(self, source: Source, secret: str, file: bytes | None) -> list[Record]:
        records = []
        try:
            async with asyncio.timeout(READ_TIMEOUT_S), open_client(self.policy, self.ca_file) as client:
                provider = providers.Provider(
                    source.workspace_id,
                    client,
                    self.policy,
                    self.ca_file,
                    url=source.url or KINDS[source.kind].default_url,
                    zones=source.zones,
                    regions=source.regions,
                    is_internal=source.network_id is not None,
                    secret=secret,
                    file=file,
                )
                async for record in READERS[source.kind](provider):
                    records.append(record)
                    check_size(len(records))
        except Refused as error:
            raise fail(error.detail) from None
        except TimeoutError:
            raise fail(f"Reading took more than {READ_TIMEOUT_S} s. Split the source.") from None
        return records


async def _store(conn: Connection, source: Source, inventory: Inventory) -> None:
    await conn.execute(f"SET LOCAL statement_timeout = '{STATEMENT_TIMEOUT_S}s'")
    is_complete = not inventory.unreadable
    hosts: dict[str, dict[str, list[str]]] = {}
    for record in inventory.records:
        if record.is_host:
            values = hosts.setdefault(record.name, {})
            if record.type not in (HOST, ADDRESS):
                values.setdefault(record.type, []).append(record.value)
    withheld = await _create_targets(conn, source, inventory) if source.create_targets else None
    listing = Listing(source.id, source.name, hosts, is_complete, source.network_id)
    result = await record_listing(conn, source.workspace_id, listing)
    await _store_records(conn, source, inventory, set(result.outside))
    if source.kind is SourceKind.AWS_ADDRESSES:
        await conn.execute(_SWITCH_ADDRESSES, source.workspace_id, str(source.id))
    warnings = [withheld] if withheld else []
    if skipped := inventory.skipped:
        warnings.append(f"Skipped {len(skipped)} invalid names, such as {skipped[0]}.")
    await service.end_sync(
        conn,
        source,
        EVENT_CATALOG.integration.sync.completed if is_complete else EVENT_CATALOG.integration.sync.failed,
        error=None if is_complete else _describe_partial_sync(inventory.unreadable),
        warning=" ".join(warnings) or None,
        synced_at=query.clock_timestamp() if is_complete else source.synced_at,
        hosts=len(hosts),
        outside=len(result.outside),
    )
    await marks.refresh_all(conn, source.workspace_id, STATEMENT_TIMEOUT_S)  # Reads `synced_at`.


async def _store_records(conn: Connection, source: Source, inventory: Inventory, outside: set[str]) -> None:
    key, is_complete = (source.workspace_id, source.id), not inventory.unreadable
    records = [each for each in inventory.records if is_complete or each.type != ZONE]
    columns = [[record[index] for record in records] for index in range(len(Record._fields))]
    flags = (
        [inventory.records[each] for each in records],
        [each.is_host and each.name in outside for each in records],
    )
    if is_complete:
        await conn.execute(_REMOVE_RECORDS, *key, *columns, source.regions, timeout=STATEMENT_TIMEOUT_S)
    await conn.execute(
        _ADD_RECORDS, *key, *columns, *flags, source.network_id, is_complete, timeout=STATEMENT_TIMEOUT_S
    )
    await analyze_outgrown_tables(conn)


def _describe_partial_sync(unreadable: list[str]) -> str:
    shown = unreadable[:MAX_REPORTED_RECORDS]
    return (
        f"Added the valid records and removed none. Correct or delete the others ({len(shown)} of "
        f"{len(unreadable):,} shown). {' '.join(shown)}"
    )


async def _create_targets(conn: Connection, source: Source, inventory: Inventory) -> str | None:
    """Create a target for each listed zone, or host outside one, that no target contains.

    A target that a user deleted stays deleted, and an address that may not be scanned is left out. So is a
    target that would take a host out of a policy, in which case a warning is returned.
    """
    workspace_id, network = source.workspace_id, str(source.network_id) if source.network_id else None
    await lock_for_addition(conn, workspace_id)
    listed = {each.name for each in inventory.records if each.is_host or each.type == ZONE}
    values = await run_in_thread(workspace_id, lambda: outermost_hosts(listed, ()))
    earlier = select(targets.c.value).filter_by(workspace_id=workspace_id, network_id=source.network_id)
    values -= set(await query.fetch_values(conn, earlier))
    values -= (await find_host_targets(conn, workspace_id, source.network_id, values)).keys()
    space, lines = await get_address_space(conn, workspace_id, network), {}
    for value in sorted(values):
        with suppress(Invalid):
            target = parse_target(value, space.cidrs, is_bound=space.is_bound)
            lines[target.value] = f"{target.value},source:{source.name}"
    if len(lines) > MAX_LINES:
        raise fail(
            f"The sync would create {len(lines):,} targets; the limit is {MAX_LINES:,}. Create targets for "
            "the domains or ranges that contain them first."
        )

    async def create(chosen: Iterable[str]) -> None:
        request = ImportRequest("\n".join(chosen), FileFormat.CSV, network)
        await import_targets(conn, workspace_id, request, AuditContext())

    try:
        async with conn.transaction():
            await create(lines.values())
    except PolicyLifted as refusal:
        await create(line for value, line in lines.items() if value not in refusal.new_targets)
        return await _report_withheld(conn, source, refusal)
    return None


async def _report_withheld(conn: Connection, source: Source, refusal: PolicyLifted) -> str:
    """Return the warning about targets that a sync left out, and emit it unless the last sync had it too."""
    first, *others = sorted(refusal.new_targets)
    more = f" and {len(others):,} more" if others else ""
    warning = (
        f"Did not create the target {first}{more}, because that would take {refusal.summary}. To allow it, "
        "create the target with the permission 'policies:write'."
    )
    if warning not in (source.warning or ""):
        event = envelope(
            EVENT_CATALOG.target.withheld,
            TargetWithheld(source_id=source.id, name=source.name, value=first, description=warning),
            workspace_id=source.workspace_id,
            subject=names.source_subject(source.id),
            ordinal=str(source.item_id),
        )
        await outbox.insert(conn, [event])
    return warning
