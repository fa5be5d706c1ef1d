"""Imports of workflow modules under the sandbox."""

import json
import subprocess
import sys
from dataclasses import replace
from functools import cache

import pytest
from temporalio import workflow

from tests.replay.sandbox import SANDBOX
from tests.support.paths import ROOT
from workflows.registration import WORKFLOWS

DISPATCH_MODULES = {"workflows.dispatcher", "workflows.display", "workflows.progress", "workflows.policies"}
SANDBOXED = {
    "RunWorkflow": DISPATCH_MODULES | {"workflows.scan_steps", "workflows.timeline"},
    "StepShard": DISPATCH_MODULES,
    "SweepWorkflow": set[str](),
    "ScheduleFiringWorkflow": {"workflows.policies"},
    "DeliverWorkflow": set[str](),
}
"""The modules that must be sandboxed in addition to each workflow's own."""

pytestmark = pytest.mark.parametrize("cls", WORKFLOWS, ids=lambda cls: cls.__name__)


@cache
def sandboxed_modules() -> dict[str, list[str]]:
    """Return the modules that the sandbox reloads or wraps per workflow, measured in a fresh process."""
    command = [sys.executable, "-m", "tests.replay.sandbox_imports"]
    done = subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    found: dict[str, list[str]] = json.loads(done.stdout)
    return found


async def test_workflow_prepares_without_unintentional_passthrough(cls: type) -> None:
    restrictions = SANDBOX.restrictions.with_import_notification_policy(
        workflow.SandboxImportNotificationPolicy.WARN_ON_DYNAMIC_IMPORT
        | workflow.SandboxImportNotificationPolicy.RAISE_ON_UNINTENTIONAL_PASSTHROUGH
    )
    runner = replace(SANDBOX, restrictions=restrictions)
    definition = workflow._Definition.must_from_class(cls)

    runner.prepare_workflow(definition)


async def test_workflow_and_its_helper_modules_are_sandboxed(cls: type) -> None:
    modules = {name for name in sandboxed_modules()[cls.__name__] if name.split(".")[0] == "workflows"}

    assert modules == SANDBOXED[cls.__name__] | {"workflows", cls.__module__}


async def test_sandbox_reloads_no_third_party_library(cls: type) -> None:
    external = {name.split(".")[0] for name in sandboxed_modules()[cls.__name__]} - {"workflows"}

    # Only standard modules that the sandbox wraps to block nondeterministic calls.
    assert external <= {"asyncio", "datetime", "uuid"}
