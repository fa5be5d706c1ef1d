"""The periodic evaluation of the health checks in each API process, and the notifications that follow.

The API has the settings of every server, and keeps running while any of them or any other process is down.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Final
from uuid import UUID

from prometheus_client.core import GaugeMetricFamily
from sqlalchemy import select
from temporalio.client import Client

from api.health.checks import WORKSPACES, check_health
from api.health.model import CheckLevel, CheckResult, WorkspaceProblem, confirm, list_failures
from api.health.snapshot import OPERATED_WORKSPACES
from runlane.alerts.notifications.service import create_notifications
from runlane.bridge.bus import checkpoints, outbox
from runlane.bridge.events import EVENT_CATALOG, BusEvent, Lane, envelope
from runlane.bridge.events.payloads.administration import HealthFailed
from runlane.core import keepalives
from runlane.core.tasks import run_supervised
from runlane.db import query
from runlane.db.connection import Connection, Pool
from runlane.db.errors import is_transient
from runlane.db.parking import report_loop_failure
from runlane.db.tables import lane_checkpoints
from runlane.settings import Settings

INTERVAL_S: Final = 60.0
FIRST_DELAY_S: Final = 20.0
"""With the interval, the time that the other processes have to start."""


@dataclass(slots=True)
class HealthMonitor:
    """Holds the latest results of the health checks, which are empty before the first evaluation."""

    settings: Settings
    temporal: Client
    pool: Pool
    results: list[CheckResult] = field(default_factory=list)
    problems: list[WorkspaceProblem] = field(default_factory=list)
    """Those of all workspaces that were seen twice in a row."""
    checked_at: datetime | None = None
    _notified: set[str] = field(default_factory=set)
    _notified_problems: set[tuple[UUID, str]] = field(default_factory=set)

    async def run(self) -> None:
        """Evaluate the checks every `INTERVAL_S` until cancelled."""

        async def repeat() -> None:
            await asyncio.sleep(FIRST_DELAY_S)
            while True:
                await asyncio.gather(self.refresh(), asyncio.sleep(INTERVAL_S))

        report = partial(report_loop_failure, self.pool)
        await run_supervised("health", repeat, is_transient=is_transient, on_failure=report)

    async def refresh(self) -> None:
        """Evaluate the checks once. Tell operators of newly confirmed failures, and workspaces of theirs."""
        seen = {problem.key for each in self.results for problem in each.problems}
        supervised = ["services"] if keepalives.is_supervised() else []
        self.results = confirm(self.results, await check_health(self.settings, self.temporal, supervised))
        self.problems = [problem for each in self.results for problem in each.problems if problem.key in seen]
        self.checked_at = datetime.now(UTC)
        levels = {each.name: each.level for each in self.results}
        self._notified = {name for name in self._notified if levels[name] is not CheckLevel.OK}
        self._notified_problems &= {each.key for each in self.problems}
        new = {name: text for name, text in list_failures(self.results).items() if name not in self._notified}
        problems = [each for each in self.problems if each.key not in self._notified_problems]
        if (new or problems) and self.settings.temporal_address and levels["postgres"] is CheckLevel.OK:
            async with self.pool.acquire() as conn, conn.transaction():
                await _notify(conn, new, problems, self.checked_at)
            self._notified.update(new)
            self._notified_problems.update(each.key for each in problems)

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


async def _notify(
    conn: Connection, failures: Mapping[str, str], problems: Sequence[WorkspaceProblem], now: datetime
) -> None:
    # This takes the place of the notifications lane, which may be what has failed, and so takes its row lock.
    await query.execute(conn, select(lane_checkpoints).filter_by(lane=Lane.NOTIFICATIONS).with_for_update())
    for workspace_id in await query.fetch_values(conn, OPERATED_WORKSPACES):
        for check, text in failures.items():
            subject = f"health/{check.replace(' ', '-')}"
            await _publish(conn, workspace_id, subject, HealthFailed(check=check, description=text), now)
    for each in problems:
        payload = HealthFailed(check=WORKSPACES, problem=each.summary, description=each.detail)
        await _publish(conn, each.workspace_id, each.subject, payload, now)


async def _publish(
    conn: Connection, workspace_id: UUID, subject: str, payload: HealthFailed, now: datetime
) -> None:
    """Publish `health.failed`, at most once per subject and hour among all API processes.

    Only the notification has the description, which can name servers and quote a task's error.
    """
    leaf = EVENT_CATALOG.health.failed
    public, private = (
        envelope(
            leaf, each, workspace_id=workspace_id, subject=subject, ordinal=f"{workspace_id}/{now:%FT%H}"
        )
        for each in (HealthFailed(check=payload.check, problem=payload.problem), payload)
    )
    if await checkpoints.add_to_inbox(conn, Lane.NOTIFICATIONS, [public.id]):
        await outbox.insert(conn, [public])
        await create_notifications(conn, [BusEvent(private, 0, now)])
