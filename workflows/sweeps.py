"""The workflow of a sweep, which runs its parts in order or at once.

A failing part does not block the others. The workflow fails at the end so that the failure is visible.
"""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError, is_cancelled_exception

with workflow.unsafe.imports_passed_through():
    from activities.sweeps import SweepActivities, SweepPartInput
    from runlane.core import names

MAX_ITERATIONS: Final = 500
"""Activities per sweep part.

Remaining work is left for the next sweep, which keeps the history small.
"""

ACTIVITY_TIMEOUT: Final = timedelta(minutes=10)
HEARTBEAT_TIMEOUT: Final = timedelta(seconds=30)
RETRY: Final = RetryPolicy(initial_interval=timedelta(seconds=2), backoff_coefficient=2, maximum_attempts=3)
"""The retry policy, which covers only brief outages. After a longer one, the next sweep catches up."""


@dataclass
class SweepInput:
    """The name of a sweep and the list of its parts.

    The parts are part of the workflow's input so that old histories still replay after the list changes.
    """

    name: str
    parts: list[str]
    is_concurrent: bool = False


@dataclass
class PartReport:
    """How many rows one part examined and changed, and the error that stopped it, if any."""

    examined: int = 0
    changed: int = 0
    failed: int = 0
    iterations: int = 0
    error: str = ""


@dataclass
class SweepResult:
    name: str
    parts: dict[str, PartReport] = field(default_factory=dict)


@workflow.defn(name=names.SWEEP_WORKFLOW)
class SweepWorkflow:
    @workflow.init
    def __init__(self, request: SweepInput) -> None:
        self._result = SweepResult(request.name)

    @workflow.run
    async def run(self, request: SweepInput) -> SweepResult:
        """Run the sweep's parts, then raise `sweep.incomplete` if any of them failed."""
        for parts in [request.parts] if request.is_concurrent else [[part] for part in request.parts]:
            await asyncio.gather(*map(self._try_part, parts))
        errors = {part: report.error for part, report in self._result.parts.items() if report.error}
        if errors:
            message = "; ".join(f"{part}: {error}" for part, error in errors.items())
            raise ApplicationError(message, self._result, type="sweep.incomplete", non_retryable=True)
        return self._result

    async def _try_part(self, part: str) -> None:
        report = self._result.parts[part] = PartReport()
        try:
            await self._sweep(part, report)
        except ActivityError as error:
            if is_cancelled_exception(error):
                raise
            report.error = str(error.cause or error)[:500]
        self._show()

    async def _sweep(self, part: str, report: PartReport) -> None:
        request = SweepPartInput(part)
        while report.iterations < MAX_ITERATIONS:
            result = await workflow.execute_activity_method(
                SweepActivities.sweep,
                request,
                task_queue=names.SWEEP_QUEUE,
                start_to_close_timeout=ACTIVITY_TIMEOUT,
                heartbeat_timeout=HEARTBEAT_TIMEOUT,
                retry_policy=RETRY,
                summary=f"Sweep {part}, iteration {report.iterations + 1}",
            )
            report.iterations += 1
            report.examined += result.examined
            report.changed += result.changed
            report.failed += result.failed
            if not result.cursor:
                return
            request = SweepPartInput(part, result.cursor)
            self._show()

    def _show(self) -> None:
        rows = "\n".join(
            f"| {name} | {report.examined} | {report.changed} | {report.failed} |"
            for name, report in self._result.parts.items()
        )
        workflow.set_current_details(f"| part | examined | changed | failed |\n|-|-|-|-|\n{rows}")
