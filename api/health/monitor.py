"""The periodic evaluation of the health checks in each API process, and the notification of operators.

The API has the settings of every server, and keeps running while any of them or any other process is down.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Final

from prometheus_client.core import GaugeMetricFamily
from sqlalchemy import select
from temporalio.client import Client

from api.health.checks import check_health
from api.health.model import CheckLevel, CheckResult, confirm, list_failures
from runlane.alerts.notifications.service import create_notifications
from runlane.bridge.bus import checkpoints, outbox
from runlane.bridge.events import EVENT_CATALOG, BusEvent, Lane, envelope
from runlane.bridge.events.payloads.administration import HealthFailed
from runlane.core.tasks import run_supervised
from runlane.db import query
from runlane.db.connection import Connection, Pool
from runlane.db.errors import is_transient
from runlane.db.parking import report_loop_failure
from runlane.db.tables import lane_checkpoints, members, permission_groups
from runlane.settings import Settings
from runlane.workspaces.api_keys import Permission

INTERVAL_S: Final = 60.0
FIRST_DELAY_S: Final = 20.0
"""With the interval, the time that the other processes have to start."""

_OPERATED_WORKSPACES: Final = (
    select(members.c.workspace_id)
    .join(permission_groups, permission_groups.c.id == members.c.permission_group_id)
    .where(
        members.c.removed_at.is_(None), permission_groups.c.permissions.contains([Permission.PLATFORM_ADMIN])
    )
    .distinct()
)


@dataclass(slots=True)
class HealthMonitor:
    """Holds the latest results of the health checks, which are empty before the first evaluation."""

    settings: Settings
    temporal: Client
    pool: Pool
    results: list[CheckResult] = field(default_factory=list)
    checked_at: datetime | None = None
    _notified: set[str] = field(default_factory=set)

    async def run(self) -> None:
        """Evaluate the checks every `INTERVAL_S` until cancelled."""

        async def repeat() -> None:
            await asyncio.sleep(FIRST_DELAY_S)
            while True:
                await asyncio.gather(self.refresh(), asyncio.sleep(INTERVAL_S))

        report = partial(report_loop_failure, self.pool)
        await run_supervised("health", repeat, is_transient=is_transient, on_failure=report)

    async def refresh(self) -> None:
        """Evaluate the checks once, and notify operators of newly confirmed failures."""
        self.results = confirm(self.results, await check_health(self.settings, self.temporal))
        self.checked_at, levels = datetime.now(UTC), {each.name: each.level for each in self.results}
        self._notified = {name for name in self._notified if levels[name] is not CheckLevel.OK}
        new = {name: text for name, text in list_failures(self.results).items() if name not in self._notified}
        if new and self.settings.temporal_address and levels["postgres"] is CheckLevel.OK:
            async with self.pool.acquire() as conn, conn.transaction():
                await _notify_operators(conn, new, self.checked_at)
            self._notified.update(new)

    async def collect_metrics(self) -> list[GaugeMetricFamily]:
        """Return a gauge with a sample for each check that was made."""
        gauge = GaugeMetricFamily(
            "runlane_health_failing", "1 if the check fails.", labels=["check", "detail"]
        )
        failures = list_failures(self.results)
        for each in self.results:
            if each.level is not CheckLevel.UNKNOWN:
                gauge.add_metric([each.name, failures.get(each.name, "")], each.name in failures)
        return [gauge]


async def _notify_operators(conn: Connection, failures: Mapping[str, str], now: datetime) -> None:
    """Publish `health.failed`, at most once per check and hour among all API processes.

    This takes the place of the notifications lane, which may be what has failed, and so takes its row lock.
    The published event lacks the message, because it can name the servers and other workspaces' workers.
    """
    lane, leaf = Lane.NOTIFICATIONS, EVENT_CATALOG.health.failed
    await query.execute(conn, select(lane_checkpoints).filter_by(lane=lane).with_for_update())
    for workspace_id in await query.fetch_values(conn, _OPERATED_WORKSPACES):
        for check, text in failures.items():
            subject, ordinal = f"health/{check.replace(' ', '-')}", f"{workspace_id}/{now:%FT%H}"
            public, private = (
                envelope(leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=ordinal)
                for payload in (HealthFailed(check=check), HealthFailed(check=check, description=text))
            )
            if await checkpoints.add_to_inbox(conn, lane, [public.id]):
                await outbox.insert(conn, [public])
                await create_notifications(conn, [BusEvent(private, 0, now)])
