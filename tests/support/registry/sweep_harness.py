"""Sweeps by hand: one part at a time on real rows, with the real Temporal server and bucket behind it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from temporalio.client import Client
from temporalio.testing import ActivityEnvironment

from activities.results import FinalizeInput, ResultActivities
from activities.sweeps import SweepActivities, SweepBuckets, SweepPartInput
from lanes.relays.commands import relay_once
from runlane.core import names
from runlane.db.connection import Pool
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.settings import Settings
from runlane.storage import Storage, StorageConfig
from workflows.dispatcher import DispatchLimits


@dataclass(frozen=True, slots=True)
class SweepWorld:
    """The activities of sweeps on one database."""

    pool: Pool
    temporal: Client
    buckets: SweepBuckets
    activities: SweepActivities

    async def sweep(self, part: SweepPart) -> SweepCounts:
        """All turns of a part."""
        report, cursor = SweepCounts(), ""
        while True:
            answer = await ActivityEnvironment().run(self.activities.sweep, SweepPartInput(part, cursor))
            report += SweepCounts(answer.examined, answer.changed, answer.failed)
            if not answer.cursor:
                return report
            cursor = answer.cursor

    async def settle(self, batches: FinalizeInput) -> None:
        """Settles batches, as a workflow would ask for."""
        settling = ResultActivities(self.pool, self.buckets.results)
        await ActivityEnvironment().run(settling.finalize_batches, batches)

    async def relay(self) -> int:
        """Tells Temporal what commands are due; answers how many it took."""
        return (await relay_once(self.pool, self.temporal, DispatchLimits())).done


@asynccontextmanager
async def sweep_world(settings: Settings, pool: Pool) -> AsyncIterator[SweepWorld]:
    """Sweeps on the test's database."""
    client = await Client.connect(settings.temporal_address)
    config = StorageConfig(**settings.bucket)
    buckets = SweepBuckets(Storage(config), Storage(config, names.AUDIT_BUCKET))
    yield SweepWorld(pool, client, buckets, SweepActivities(pool, client, buckets, settings.sweep_bounds))
