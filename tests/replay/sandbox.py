"""The workflow sandbox, which checks replayed workflows for nondeterministic calls and shared state."""

from typing import Final

from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner, SandboxRestrictions

SANDBOX: Final = SandboxedWorkflowRunner(
    restrictions=SandboxRestrictions.default.with_passthrough_modules("runlane", "activities")
)
