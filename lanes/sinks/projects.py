"""The lane that updates the projects and marks of assets, and queues triggered runs."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from lanes.consumer.sink import Sink
from runlane.bridge.events import EVENT_CATALOG, BusEvent, Envelope, Lane
from runlane.db.connection import Connection
from runlane.inventory.projects import membership
from runlane.inventory.projects.membership import AffectedAsset
from runlane.inventory.sources import marks

_ASSET_EVENTS: Final = frozenset(
    {
        EVENT_CATALOG.asset.discovered.name,
        EVENT_CATALOG.asset.updated.name,
        EVENT_CATALOG.asset.disappeared.name,
        EVENT_CATALOG.asset.service.discovered.name,
        EVENT_CATALOG.asset.service.closed.name,
        EVENT_CATALOG.asset.technology.detected.name,
        EVENT_CATALOG.asset.technology.removed.name,
        EVENT_CATALOG.asset.stale.name,
        EVENT_CATALOG.vulnerability.detected.name,
        EVENT_CATALOG.vulnerability.reopened.name,
        EVENT_CATALOG.vulnerability.resolved.name,
        EVENT_CATALOG.vulnerability.closed.name,
        EVENT_CATALOG.vulnerability.cleared.name,
        EVENT_CATALOG.vulnerability.status.updated.name,
        EVENT_CATALOG.vulnerability.updated.name,
    }
)
"""Events that change a single asset."""

_PROJECT_EVENTS: Final = (EVENT_CATALOG.project.created.name, EVENT_CATALOG.project.updated.name)
_TARGET_DELETED: Final = EVENT_CATALOG.target.deleted.name


class ProjectsSink(Sink):
    lane = Lane.PROJECTS

    def accepts(self, event_type: str) -> bool:
        return event_type in _ASSET_EVENTS or event_type in (*_PROJECT_EVENTS, _TARGET_DELETED)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        """Recompute the projects and marks of the assets named in these events, and queue triggers."""
        grouped: dict[UUID, list[Envelope]] = defaultdict(list)
        for event in events:
            grouped[event.envelope.workspace_id].append(event.envelope)
        for workspace_id, envelopes in sorted(grouped.items()):
            await _handle(conn, workspace_id, envelopes)


async def _handle(conn: Connection, workspace_id: UUID, events: Sequence[Envelope]) -> None:
    if changes := [_to_asset_change(event) for event in events if event.type in _ASSET_EVENTS]:
        await membership.apply_asset_changes(conn, workspace_id, changes)
    if targets := [UUID(str(event.data["target_id"])) for event in events if event.type == _TARGET_DELETED]:
        await membership.reevaluate_hosts(conn, workspace_id, target_ids=targets)
    if projects := [UUID(str(event.data["project_id"])) for event in events if event.type in _PROJECT_EVENTS]:
        await membership.request_reevaluation(conn, workspace_id, projects)
    await marks.refresh_hosts(conn, workspace_id, {change.asset_id for change in changes if change.asset_id})


def _to_asset_change(event: Envelope) -> AffectedAsset:
    ids = (event.data.get(name) for name in ("asset_id", "service_id", "vulnerability_id", "run_id"))
    asset_id, service_id, finding_id, run_id = (UUID(str(value)) if value else None for value in ids)
    return AffectedAsset(asset_id, service_id, finding_id, run_id, event.type)
