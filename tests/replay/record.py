"""The recorder for scenarios that have no stored history: `python -m tests.replay.record`.

To record a history again, delete its file.
"""

import asyncio
import json
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import structlog
from temporalio.client import Client

from runlane.clients.storage import Storage
from runlane.db.connection import Pool, open_pool
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance.built_in_tools import seed_tools
from runlane.maintenance.migrate import upgrade
from runlane.settings import Settings
from tests.replay.scenarios import SCENARIOS, Execution, Scenario
from tests.support.factories import insert_workspace
from tests.support.registry.run_harness import RunHarness
from tests.support.servers.sources import stack_environment
from workflows.registration import WORKFLOWS

FOLDER: Final = Path(__file__).parent / "histories"
IDENTITY: Final = "recorder"
"""A fixed Temporal identity, so that histories contain no host name or process id."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Recorder:
    """The servers and workflows that scenarios run against."""

    pool: Pool
    owner_url: str
    temporal: Client
    storage: Storage

    workflows: Sequence[type] = tuple(WORKFLOWS)

    async def record(self, scenario: Scenario) -> None:
        """Run a scenario and store its histories."""
        for name, text in (await self.play(scenario)).items():
            (FOLDER / f"{name}.json").write_text(text)
            log.info("history_recorded", name=name, bytes=len(text))

    async def play(self, scenario: Scenario) -> dict[str, str]:
        """Run a scenario and return its histories by name. Raises `RuntimeError` on an unexpected status."""
        result = await scenario.play(await self._create_harness(scenario.histories[0]))
        if result.status != scenario.status:
            raise RuntimeError(f"{scenario.histories[0]} closed as {result.status}, not as {scenario.status}")
        return {name: await self._history(execution) for name, execution in result.executions.items()}

    async def _create_harness(self, name: str) -> RunHarness:
        workspace_id = await insert_workspace(self.pool, name, ["127.0.0.0/8"])
        harness = RunHarness(self.pool, self.owner_url, self.temporal, self.storage, workspace_id)
        return replace(harness, workflows=self.workflows)

    async def _history(self, execution: Execution) -> str:
        handle = self.temporal.get_workflow_handle(execution.workflow_id, run_id=execution.run_id)
        history = (await handle.fetch_history()).to_json_dict()
        events = [_without_traces(event) for event in history["events"]]
        lines = ",\n".join(json.dumps(event, separators=(",", ":")) for event in events)
        return f'{{"events":[\n{lines}\n]}}\n'


def _without_traces(value: object) -> object:
    """Remove stack traces, which contain local paths and are not needed for replay."""
    if isinstance(value, dict):
        return {key: _without_traces(inner) for key, inner in value.items() if key != "stackTrace"}
    if isinstance(value, list):
        return [_without_traces(inner) for inner in value]
    return value


def unrecorded_scenarios() -> list[Scenario]:
    return [s for s in SCENARIOS if not all((FOLDER / f"{name}.json").exists() for name in s.histories)]


async def record(scenarios: list[Scenario]) -> None:
    """Record scenarios on a temporary stack."""
    # Never use the developer's configured servers.
    environment = stack_environment()
    with tempfile.TemporaryDirectory() as folder:
        async with Stack.open(Path(folder), environment, guarded=True) as stack:
            await upgrade(stack.urls.database_owner)
            values = {k.removeprefix("RUNLANE_").lower(): v for k, v in stack.environment().items()}
            settings = Settings.model_validate(values)
            pool = await open_pool(settings.database_system_url, size=8, name="recorder")
            await seed_tools(pool, enable_noop=True)
            client = await Client.connect(stack.urls.temporal_address, identity=IDENTITY)
            storage = Storage(settings.storage)
            recorder = Recorder(pool, stack.urls.database_owner, client, storage)
            for scenario in scenarios:
                await recorder.record(scenario)
            await pool.close()


if __name__ == "__main__":
    if found := unrecorded_scenarios():
        asyncio.run(record(found))
    else:
        log.info("nothing_to_record", folder=FOLDER.name)
