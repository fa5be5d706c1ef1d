"""A harness that runs individual sweep tasks against real servers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from temporalio.client import Client
from temporalio.testing import ActivityEnvironment

from activities.results import FinalizeInput, ResultActivities
from activities.sweeps import SweepActivities, SweepBuckets, SweepPartInput
from runlane.clients.storage import Storage
from runlane.core import names
from runlane.core.config import DispatchLimits
from runlane.db.connection import Pool
from runlane.maintenance.model import SweepConfig, SweepCounts, SweepPart
from runlane.processes.command_relay import relay_once
from runlane.settings import Settings


@dataclass(frozen=True, slots=True)
class SweepHarness:
    """The sweep activities for one database."""

    pool: Pool
    temporal: Client
    buckets: SweepBuckets
    activities: SweepActivities

    async def sweep(self, part: SweepPart) -> SweepCounts:
        """Run a sweep task to completion and return its combined report."""
        report, cursor = SweepCounts(), ""
        while True:
            response = await ActivityEnvironment().run(self.activities.sweep, SweepPartInput(part, cursor))
            report += SweepCounts(response.examined, response.changed, response.failed)
            if not response.cursor:
                return report
            cursor = response.cursor

    async def finalize(self, batches: FinalizeInput) -> None:
        results = ResultActivities(self.pool, self.buckets.results)
        await ActivityEnvironment().run(results.finalize_batches, batches)

    async def relay(self) -> int:
        """Send due commands to Temporal and return how many were accepted."""
        return (await relay_once(self.pool, self.temporal, DispatchLimits())).done


@asynccontextmanager
async def open_sweep_harness(
    settings: Settings, pool: Pool, changed: SweepConfig | None = None
) -> AsyncIterator[SweepHarness]:
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    config = settings.storage
    buckets = SweepBuckets(Storage(config), Storage(config, names.AUDIT_BUCKET))
    yield SweepHarness(
        pool, client, buckets, SweepActivities(pool, client, buckets, changed or settings.sweep_config)
    )
