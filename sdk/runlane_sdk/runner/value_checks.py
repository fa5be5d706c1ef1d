"""The part of `runlane workflow check` that needs the application's classes.

It reads each remaining step's arguments with the worker's own function, and answers that function's calls
from what the server has sent. It calls no step, and stores nothing.

Source: `docs/guides/workflows/deploy.md`, "Check before you deploy".
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final
from uuid import UUID

from runlane_sdk._engine.arguments import ELEMENT, INPUT, RESULT, get_input_key
from runlane_sdk._engine.step_graph import TASK_PREFIX
from runlane_sdk._transport.protocol import AttemptRequest
from runlane_sdk._values.snapshots import describe_elements
from runlane_sdk._values.untyped import wrap
from runlane_sdk.effects import Function
from runlane_sdk.errors import InvalidInput
from runlane_sdk.handlers import WorkHandler
from runlane_sdk.runner.step_payloads import StepArguments
from runlane_sdk.steps import (
    ADAPT_STEP,
    GET_JOB_RESULT,
    GET_JOB_RESULTS,
    GET_JOB_SOURCES,
    SAVE_VALIDATION,
    USE_CONVERSIONS,
    ConversionVerdict,
    JobSources,
    RunToCheck,
    StepToCheck,
    name_result,
)

_NOBODY: Final = UUID(int=0)


def check_runs(lines: Iterable[str]) -> list[dict[str, Any]]:
    """Take a `RunToCheck` on each line, and return the steps that would not get their arguments."""
    stranded: dict[tuple[UUID, str], dict[str, Any]] = {}
    for run in map(RunToCheck.model_validate_json, lines):
        for step in run.steps:
            try:
                _StepCheck(run, step).run()
            except Exception as error:  # noqa: BLE001  # A validator can raise anything.
                step_id = run.through or step.step_id
                where = f" This is in step {step.step_id!r} of the run that it starts." if run.through else ""
                found = {
                    **run.model_dump(mode="json", include={"run_id", "name", "release"}),
                    "step_id": step_id,
                    "reason": _describe(error) + where,
                }
                stranded.setdefault((run.run_id, step_id), found)
    return list(stranded.values())


def _describe(error: Exception) -> str:
    return str(error) if isinstance(error, InvalidInput) else f"{type(error).__name__}: {error}"


class _StepCheck:
    def __init__(self, run: RunToCheck, step: StepToCheck) -> None:
        self._run = run
        self._step = step
        self._steps = run.definition["jobs"]
        self._document = self._steps[step.step_id]
        self._source = self._steps[self._document.get("undoes", step.step_id)].get("for_each")
        self._adaptation = step.adaptation
        self._job = JobSources(
            definition=run.definition,
            input=run.input or {},
            validation=run.validation,
            step_id=step.step_id,
            subject_id=_NOBODY,
            spec={},
        )
        self._by_subject = {(key, job.subject_id): job for key, jobs in run.results.items() for job in jobs}

    def run(self) -> None:
        """Read all arguments of the first job, and of the others only those that are their own."""
        arguments = self._adaptation.arguments
        own = {name: origin for name, origin in arguments.items() if origin in (ELEMENT, RESULT)}
        jobs = self._list_jobs()
        first = next(jobs, None)
        pending = {*self._step.pending, *(() if first else own)}
        converted = self._read(first, pending, reads_input=self._run.input is not None)
        pending |= arguments.keys() - own.keys()
        source = self._source or ""
        is_converted_list = "for_each" not in self._steps.get(source, {}) and source in converted
        if is_converted_list or get_input_key(source):  # These have been restored whole.
            pending |= {name for name, origin in own.items() if origin == ELEMENT}
        for job in jobs if arguments.keys() - pending else ():
            self._read(job, pending, reads_input=False)

    def _list_jobs(self) -> Iterator[tuple[UUID, dict[str, Any]]]:
        """Yield the subject and the spec of each job that has yet to run, as far as they are known."""
        undone = self._document.get("undoes")
        if not self._source:
            yield _NOBODY, {}
            return
        ended = {job.subject_id for job in self._run.results.get(self._step.step_id, ())}
        for subject_id, spec in self._list_elements(self._source):
            if subject_id not in ended and (not undone or self._may_be_undone(undone, subject_id)):
                yield subject_id, {"undone": spec} if undone else spec

    def _may_be_undone(self, step_id: str, subject_id: UUID) -> bool:
        job = self._by_subject.get((step_id, subject_id))
        return bool(job and (job.status == "completed" or "handles_unknown" in self._document))

    def _list_elements(self, source: str) -> Iterator[tuple[UUID, dict[str, Any]]]:
        adapted = self._adaptation.values
        if key := get_input_key(source):
            given = (self._run.validation and self._run.validation.values) or self._run.input or {}
            specs = [{"element": wrap(each)} for each in adapted.get(f"{INPUT}.{key}", given.get(key)) or ()]
            yield from ((UUID(int=position), spec) for position, spec in enumerate(specs, 1))
        for job in self._run.results.get(source, ()):
            value = adapted.get(name_result(source, job.subject_id), job.value)
            if job.status == "completed" and "for_each" in self._steps[source]:
                yield job.subject_id, {"element": value, "snapshot": job.snapshot}
            elif job.status == "completed" and isinstance(value, list):
                specs = describe_elements(value, job.snapshot)
                yield from ((UUID(int=position), spec) for position, spec in enumerate(specs, 1))

    def _read(
        self, job: tuple[UUID, dict[str, Any]] | None, pending: set[str], *, reads_input: bool
    ) -> set[str]:
        """Read a job's arguments except the `pending` ones. Return the sources that were converted."""
        subject_id, spec = job or (_NOBODY, {})
        self._job = self._job.model_copy(update={"subject_id": subject_id, "spec": spec})
        handler = WorkHandler.by_name[self._document["run"].removeprefix(TASK_PREFIX)]
        request = AttemptRequest(
            id=_NOBODY,
            workspace_id=_NOBODY,
            kind=handler.kind.name,
            payload="{}",
            attempt=1,
            is_step=True,
            signature=self._document["signature"],
            needs_adaptation=True,
        )
        reader = StepArguments(handler, request, self._answer, None, pending=pending, reads_input=reads_input)
        reader.read()
        return {self._adaptation.convertible[key].source for key in reader.converted}

    def _answer(self, function: Function[Any, Any], args: Any) -> Any:
        if function is GET_JOB_SOURCES:
            return self._job
        if function is ADAPT_STEP:
            return self._adaptation
        if function is GET_JOB_RESULTS:
            return [] if args[1] else list(self._run.results.get(args[0], ()))
        if function is GET_JOB_RESULT:
            return list(filter(None, [self._by_subject.get(args)]))
        if function is SAVE_VALIDATION:
            return args
        return ConversionVerdict() if function is USE_CONVERSIONS else ""  # The values are whole.
