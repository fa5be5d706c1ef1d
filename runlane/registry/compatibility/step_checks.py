"""Describes a run's remaining steps for `runlane_sdk.runner.value_checks`. No I/O.

That module restores their arguments with the application's own classes, which know rules that no JSON Schema
has. A step is left out if those classes are known to validate as the ones that wrote its values.

Source: `docs/guides/workflows/deploy.md`, "Check before you deploy".
"""

from collections.abc import Iterator, Mapping
from uuid import UUID

from runlane.registry.compatibility.step_fit import Code, RunData, RunFit
from runlane.work.declared_types import Misfit
from runlane_sdk._values.snapshots import drop_private
from runlane_sdk.steps import JobResult, RunToCheck, StepToCheck


def needs_values(run: RunData, code: Code, releases: Mapping[str | None, Code]) -> bool:
    """Return whether `describe_run` may have anything to say."""
    return any(_list_steps(fit, code, releases) for _, fit in _list_fits(run, code, releases))


def describe_run(
    run_id: UUID, run: RunData, code: Code, releases: Mapping[str | None, Code]
) -> Iterator[RunToCheck]:
    """Describe a run, and each run that it is yet to start with a value that is already stored."""
    for through, fit in _list_fits(run, code, releases):
        if steps := [fit.describe_step(step_id) for step_id in _list_steps(fit, code, releases)]:
            yield _describe(run_id, run, through, fit.run, steps)


def _list_fits(
    run: RunData, code: Code, releases: Mapping[str | None, Code]
) -> Iterator[tuple[str | None, RunFit]]:
    fits: list[tuple[str | None, RunFit]] = [(None, RunFit(run, code, releases))]
    for through, fit in fits:  # The list grows while it is read.
        yield through, fit
        try:
            fits += [(through or step_id, later) for step_id, later in fit.list_later_runs()]
        except Misfit:  # The server's own check has named it.
            continue


def _list_steps(fit: RunFit, code: Code, releases: Mapping[str | None, Code]) -> list[str]:
    run = fit.run
    name = run.definition["name"]
    writers = {each.release for jobs in run.results.values() for each in jobs}
    writers |= {each.release for outputs in run.outputs.values() for each in outputs}
    writers |= {run.input_release} if run.input_release else set()
    versions = [fit.own, *(releases.get(each) or Code() for each in writers)]

    def is_unchanged(step_id: str) -> bool:
        digest = code.digests.get(name, {}).get(step_id)
        return bool(digest) and all(each.digests.get(name, {}).get(step_id) == digest for each in versions)

    return [
        step_id
        for step_id in run.remaining
        if "signature" in run.definition["jobs"][step_id]
        and not is_unchanged(step_id)
        and not fit.find_misfit(step_id)
    ]


def _describe(
    run_id: UUID, origin: RunData, through: str | None, run: RunData, steps: list[StepToCheck]
) -> RunToCheck:
    validation = run.validation
    if validation and validation.snapshot:  # A validator may have put a credential there.
        validation = validation.model_copy(update={"snapshot": drop_private(validation.snapshot)})
    results = {
        step_id: [
            JobResult(
                subject_id=each.subject_id,
                status="completed" if each.is_completed else "failed",
                value=each.value,
                snapshot=each.snapshot,
            )
            for each in sorted(jobs, key=lambda job: job.subject_id)
        ]
        for step_id, jobs in run.results.items()
    }
    given = run.input if run.given_input is None else run.given_input
    return RunToCheck(
        run_id=run_id,
        name=origin.definition["name"],
        release=origin.release,
        through=through,
        definition=dict(run.definition),
        input=None if given is None else dict(given),
        validation=validation,
        results=results,
        steps=steps,
    )
