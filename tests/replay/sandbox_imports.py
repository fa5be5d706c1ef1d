"""A script that prints, as JSON, the modules that the sandbox reloads or wraps per workflow."""

import asyncio
import json
import sys
from dataclasses import dataclass, field
from types import ModuleType

from temporalio import workflow
from temporalio.worker import WorkflowInstance, WorkflowInstanceDetails
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner

from tests.replay.sandbox import SANDBOX
from workflows.registration import WORKFLOWS


@dataclass(frozen=True)
class _RecordingRunner(SandboxedWorkflowRunner):
    """A sandbox runner that records the modules visible to a workflow."""

    seen: dict[str, ModuleType] = field(default_factory=dict)

    def create_instance(self, det: WorkflowInstanceDetails) -> WorkflowInstance:
        instance = super().create_instance(det)
        # The SDK has no public accessor for these.
        self.seen.update(instance.importer.new_modules)  # type: ignore[attr-defined]
        return instance


def sandboxed_modules(cls: type) -> list[str]:
    runner = _RecordingRunner(restrictions=SANDBOX.restrictions)
    runner.prepare_workflow(workflow._Definition.must_from_class(cls))
    return sorted(
        name
        for name, module in runner.seen.items()
        if module is not sys.modules.get(name) and name != "__main__"
    )


async def main() -> None:
    """Print the modules. This is async because preparing a workflow needs a running event loop."""
    sys.stdout.write(json.dumps({cls.__name__: sandboxed_modules(cls) for cls in WORKFLOWS}))


if __name__ == "__main__":
    asyncio.run(main())
