"""Gives a step's function its arguments, with their Python types. Workers and the test runner both use this.

`_engine.arguments` says where each argument comes from. Here it is restored with the type that wrote it,
and then converted if its parameter is annotated with another type. So no validator runs on its own output.

Source: `docs/guides/workflows/values.md`.
"""

import json
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import deepcopy
from datetime import timedelta
from functools import cache, partial
from importlib import import_module
from types import NoneType
from typing import Any, Final, NoReturn, Protocol, get_origin

from pydantic import ValidationError
from pydantic_core import to_jsonable_python

from runlane_sdk._engine.arguments import (
    ELEMENT,
    INPUT,
    RESULT,
    ResultRef,
    RunArguments,
    get_input_key,
    split_results,
    takes_element_first,
)
from runlane_sdk._engine.input_types import InputType, InputValidation, restore_by_type
from runlane_sdk._engine.job_specs import VALIDATED_BY
from runlane_sdk._engine.run_keys import format_run_key
from runlane_sdk._engine.step_graph import INVENTORY_SUBJECTS, TASK_PREFIX, WorkflowTool
from runlane_sdk._transport.failures import classify
from runlane_sdk._transport.protocol import UNREADABLE, WRONG_ARGUMENTS, AttemptRequest
from runlane_sdk._values.annotations import is_instance, is_open, list_stand_ins, remove_shared_rules
from runlane_sdk._values.codec import Codec, to_json
from runlane_sdk._values.large_values import LoadText, expand, expand_snapshot, find_references
from runlane_sdk._values.snapshots import JSON_SCALARS, describe_elements, find_field_snapshot
from runlane_sdk._values.untyped import Untyped, as_plain_json
from runlane_sdk._values.values import ValueType, dump_plain, has_models
from runlane_sdk._workflow_steps import INVENTORY_TYPES, dump_option, list_completed
from runlane_sdk.effects import ArgsT, Function, ResultT
from runlane_sdk.errors import InvalidInput
from runlane_sdk.handlers import WorkHandler
from runlane_sdk.kinds import Payload
from runlane_sdk.outcomes import Failure
from runlane_sdk.runner.conversions import select_version
from runlane_sdk.snoozes import Snooze
from runlane_sdk.steps import (
    ADAPT_STEP,
    GET_JOB_RESULT,
    GET_JOB_RESULTS,
    GET_JOB_SOURCES,
    GET_LARGE_VALUE,
    GET_STEP,
    SAVE_VALIDATION,
    USE_CONVERSIONS,
    Adaptation,
    ConversionUse,
    ConversionVerdict,
    Convertible,
    JobResult,
    JobSources,
    ValueVersion,
    name_result,
)
from runlane_sdk.tasks import Task
from runlane_sdk.workflows import DECLARED, StepFunction, Workflow

WorkerCall = Callable[[str, str], str]
"""Calls the queue worker with a function's name and its arguments, and returns its result, as JSON text."""

_MAX_APPROVAL_WAIT: Final = "365d"
_UNTYPED: Final = ValueType(Untyped)
_RAISED_BY_VALIDATORS: Final = ("value_error", "assertion_error")
_MORE_THAN_JSON: Final = re.compile(r'"(format|\$ref|pattern|uniqueItems|prefixItems)":')
"""Matches the JSON Schema of a type such as a date, a model, a `Decimal`, a set or a tuple."""


class Ask(Protocol):
    """Like `WorkerCall`, with Python values."""

    def __call__(self, function: Function[ArgsT, ResultT], args: ArgsT, /) -> ResultT: ...


def read_step_payload(
    handler: WorkHandler[Any],
    request: AttemptRequest,
    call: WorkerCall,
    workflow: Workflow[Any] | None = None,
) -> tuple[Payload, dict[str, Any]]:
    """Return the payload of a step's attempt, with the results that it takes, and the same as JSON values.

    `workflow` defaults to the one that this process has imported under the name of the run's definition.

    Raises:
        InvalidInput: An argument does not fit its parameter (`work.payload`), the run's input is not valid
            (`step.arguments`), or only another version of the code can restore a value (`work.unreadable`).
    """
    ask: Ask = partial(_ask, call)
    if not request.needs_adaptation and _takes_only_scalars(handler, request, workflow):
        load = cache(partial(ask, GET_LARGE_VALUE))
        plain = expand(json.loads(request.payload), load)
        for name, ref in request.results.items():
            plain[name] = next((as_plain_json(job.value) for job in fetch_jobs(ref, ask, load)), None)
        with suppress(InvalidInput):
            return handler.kind.parse(json.dumps(plain)), plain
    arguments = StepArguments(handler, request, ask, workflow)
    return arguments.read(), arguments.plain


def _takes_only_scalars(
    handler: WorkHandler[Any], request: AttemptRequest, workflow: Workflow[Any] | None
) -> bool:
    """Return whether JSON is all that a step needs, which saves the query for its run."""
    if not (isinstance(handler, StepFunction) and request.signature) or handler.takes_any_keyword:
        return False
    workflow = workflow or DECLARED[handler.workflow]
    writers = [workflow.steps.get(ref.step_id) for ref in request.results.values()]
    return (
        workflow.input.is_plain_json
        and all(each in JSON_SCALARS for each in handler.parameters.values())
        and all(each is not None and each.result_type in JSON_SCALARS for each in writers)
    )


def fetch_jobs(ref: ResultRef, ask: Ask, load: LoadText) -> list[JobResult]:
    """Return the jobs whose results an argument takes, in the order of their elements."""
    if ref.subject_id:
        return [job.expand(load) for job in ask(GET_JOB_RESULT, (ref.step_id, ref.subject_id))]
    jobs = ask(GET_JOB_RESULTS, (ref.step_id, None))
    while ref.is_fan_out and jobs and (page := ask(GET_JOB_RESULTS, (ref.step_id, jobs[-1].subject_id))):
        jobs += page
    return [job.expand(load) for job in jobs if not job.is_placeholder]


def _ask(call: WorkerCall, function: Function[ArgsT, ResultT], args: ArgsT) -> ResultT:
    return function.result.decode(call(function.name, function.args.encode(args)))


class StepArguments:
    """The arguments of one attempt. Those that stay `plain` JSON are parsed by their annotations alone.

    A check before a deployment passes the parameters whose values are `pending`, and may leave the input out.
    """

    def __init__(
        self,
        handler: WorkHandler[Any],
        request: AttemptRequest,
        ask: Ask,
        workflow: Workflow[Any] | None,
        *,
        pending: Collection[str] = (),
        reads_input: bool = True,
    ) -> None:
        self._restored: dict[str, object] = dict.fromkeys(pending)
        self._handler = handler
        self._ask = ask
        self._load: LoadText = cache(partial(ask, GET_LARGE_VALUE))
        self._request = request
        self._job = ask(GET_JOB_SOURCES, request.id)
        self._steps = self._job.definition["jobs"]
        self._parameters = handler.parameters if isinstance(handler, Task) else {}
        self._workflow = workflow or (
            DECLARED.get(self._job.definition["name"]) if request.signature else None
        )
        self._adapted: Mapping[str, Any] = {}
        self._unrestored: list[str] = []
        """The steps whose results are left to the parameters' annotations."""
        self.converted: dict[str, ValueVersion] = {}
        """By the keys of `Adaptation.convertible`, the outputs that take the places of stored values."""
        if request.needs_adaptation:
            self._adapt(pending, reads_input=reads_input)
        self.plain: dict[str, Any] = expand(json.loads(self._request.payload), self._load)
        self.plain |= dict.fromkeys(pending)
        self._steps = self._job.definition["jobs"]
        self._step = self._steps[self._job.step_id]
        self._input = self._open_input(self._job) if reads_input else None

    def _open_input(self, job: JobSources) -> "_Input | None":
        workflow = self._workflow
        return _Input(workflow.input, job, self._ask, self._load, self._request) if workflow else None

    def _adapt(self, pending: Collection[str], *, reads_input: bool) -> None:
        stored = self._job
        while True:
            adaptation = self._ask(ADAPT_STEP, self._request.id)
            arguments = {name: each for name, each in adaptation.arguments.items() if name not in pending}
            adaptation = adaptation.model_copy(update={"arguments": arguments})
            self._adapted = adaptation.values
            self._job = _adapt_sources(stored, adaptation)
            keys = self._list_read_keys(adaptation, reads_input=reads_input)
            if self._select_versions({key: adaptation.convertible[key] for key in keys}):
                break
        self._job = self._apply_conversions(self._job)
        self._request = _bind_again(self._request, self._job)

    def _list_read_keys(self, adaptation: Adaptation, *, reads_input: bool) -> list[str]:
        """Return the keys of the convertible values that this job reads."""
        if not adaptation.convertible:
            return []
        step = self._steps[self._job.step_id]
        origins = set(adaptation.arguments.values())
        own = {RESULT: step.get("undoes"), ELEMENT: self._get_iterated()}
        keys = [INPUT] if reads_input else []
        for source in filter(None, (own[each] for each in sorted(origins & own.keys()))):
            if "for_each" in self._steps.get(source, {}):
                keys.append(name_result(source, self._job.subject_id))
            else:
                origins.add(source)
        if not origins.isdisjoint(self._steps):
            keys += [key for key, each in adaptation.convertible.items() if each.source in origins - {INPUT}]
        return [key for key in dict.fromkeys(keys) if key in adaptation.convertible]

    def _get_iterated(self) -> str:
        """Return the source of the job's element, or of that of the job which it undoes."""
        step = self._steps[self._job.step_id]
        return str(self._steps[step.get("undoes", self._job.step_id)].get("for_each", ""))

    def _select_versions(self, stored: Mapping[str, Convertible]) -> bool:
        """Fill `converted`. Return False if another attempt has just stored an output, which must prevail."""
        self.converted = {}
        uses = []
        for key, each in stored.items():
            if self._workflow and (version := select_version(each, self._workflow, self._steps, self._try)):
                self.converted[key] = version
                named = ValueVersion(id=version.id) if version.id else version
                uses.append(
                    ConversionUse(source=each.source, name=each.name, known=each.known, version=named)
                )
        verdict = self._ask(USE_CONVERSIONS, uses) if uses else ConversionVerdict()
        if verdict.refused_by:
            detail = f"Step {verdict.refused_by!r} was not approved for the converted values."
            raise InvalidInput(detail, code=WRONG_ARGUMENTS)
        if verdict.wait_s:
            raise Snooze(timedelta(seconds=round(verdict.wait_s)), _MAX_APPROVAL_WAIT)
        return not verdict.is_stale

    def _try(self, source: str, version: ValueVersion) -> object:
        """Restore one version of a stored value, or raise `ValueError` or `InvalidInput`."""
        snapshot = expand_snapshot(version.snapshot, self._load)
        if source == INPUT:
            reader = self._open_input(self._with_input(self._job, version) if version.id else self._job)
            return reader and reader.get_whole()
        if version.id:
            return _restore_unchanged(
                ValueType(self._find_writer(source).annotation), version.value, snapshot
            )
        return self._restore(self._find_writer(source), source, version.value, snapshot)

    def _with_input(self, job: JobSources, version: ValueVersion) -> JobSources:
        values = as_plain_json(version.value)
        validation = InputValidation(by="worker", snapshot=version.snapshot, values=values)
        return job.model_copy(update={"input": values, "validation": validation})

    def _apply_conversions(self, job: JobSources) -> JobSources:
        """Put the converted input and element in place. `_fetch_jobs` does so for results."""
        if INPUT in self.converted:
            job = self._with_input(job, self.converted[INPUT])
        source = self._get_iterated()
        is_fan_out = "for_each" in self._steps.get(source, {})
        prefix = name_result(source, job.subject_id) if is_fan_out else f"{source}/"
        version = next((each for key, each in self.converted.items() if key.startswith(prefix)), None)
        if not (version and job.spec):
            return job
        element = {"element": version.value, "snapshot": expand_snapshot(version.snapshot, self._load)}
        if not is_fan_out:
            element = describe_elements(version.value, element["snapshot"])[job.subject_id.int - 1]
        return job.model_copy(update={"spec": _with_element(job.spec, {"snapshot": None} | element)})

    def read(self) -> Payload:
        if self._input:
            self._input.load()
        for name, ref in self._request.results.items():
            self._read_result(name, ref)
        if isinstance(self._handler, Task):
            self._read_config()
            self._read_elements()
            for name, source in self._step.get("arguments", {}).items():
                if source.startswith(INPUT) and name not in self._step.get("config", {}):
                    self._read_input(name, get_input_key(source))
        try:
            payload: Payload = self._handler.kind.parse(json.dumps(self.plain), self._restored)
        except InvalidInput as error:
            if not (self._request.needs_adaptation and self._unrestored):
                raise
            detail = f"This version cannot read the result of step {self._unrestored[0]!r}. {error}"
            raise InvalidInput(detail, code=UNREADABLE) from None
        return payload

    def _get_annotation(self, name: str) -> Any:
        return self._parameters.get(name, Any)

    def _offer(self, name: str, value: object, written_as: Any) -> None:
        """Give a parameter the value that its writer had, unless its annotation has to parse the JSON."""
        if not isinstance(self._handler, Task):
            return
        wanted = remove_shared_rules(self._get_annotation(name), written_as)
        if has_models(value):
            # In YAML, another version of a model may have dropped fields, which parsing the payload reports.
            is_judged = bool(self._request.signature)
            if is_instance(value, wanted) and (is_judged or is_open(wanted)):
                self._restored[name] = value
            elif is_judged:
                with suppress(ValidationError):
                    self._restored[name] = Codec[Any](wanted).convert(value, forbid_extra=True)
        elif is_instance(value, wanted):
            self._restored[name] = value
        elif value != self.plain[name]:  # As JSON, it would lose the types that `wanted` leaves open.
            with suppress(ValidationError):
                self._restored[name] = Codec[Any](wanted).convert(value)
        else:  # The same JSON, but in the writer's order.
            self.plain[name] = json.loads(to_json(value, "payload"))

    def _require_annotation(self, name: str, source: str) -> None:
        """Refuse to pass JSON in place of a value whose type this worker does not know."""
        if name in self._parameters and is_open(self._parameters[name]):
            detail = (
                f"The parameter {name!r} gets its type from {source}, which this worker has not imported, or "
                "has in another version. Annotate its exact type, or start a worker with the run's code."
            )
            raise InvalidInput(detail, code=UNREADABLE if self._request.signature else "step.result_type")

    def _find_writer(self, step_id: str) -> ValueType:
        """Return the type of the result of one of a step's jobs, or raise `ValueError` if it is not known."""
        if self._workflow and (step := self._workflow.steps.get(step_id)) is not None:
            return step.job_type
        run = self._steps[step_id]["run"]
        if isinstance(task := WorkHandler.by_name.get(run.removeprefix(TASK_PREFIX)), Task):
            return task.result_type
        if run.startswith(TASK_PREFIX):
            is_typed = bool(self._ask(GET_STEP, self._request.id).tasks[step_id].result_type)
        else:
            is_typed = self._is_typed(self._steps[step_id].get("config", {}).get("schema"))
        if is_typed:
            raise ValueError(step_id)
        return _UNTYPED

    def _is_typed(self, schema: object) -> bool:
        """Return whether a schema was generated from a Python type that JSON does not have."""
        return bool(self._request.signature and _MORE_THAN_JSON.search(json.dumps(schema)))

    def _fetch_jobs(self, ref: ResultRef) -> list[JobResult]:
        jobs = fetch_jobs(ref, self._ask, self._load)
        for index, job in enumerate(jobs if self._adapted or self.converted else ()):
            key = name_result(ref.step_id, job.subject_id)
            if version := self.converted.get(key):
                changes = {"value": version.value, "snapshot": expand_snapshot(version.snapshot, self._load)}
                jobs[index] = job.model_copy(update=changes)
            elif key in self._adapted:
                jobs[index] = job.model_copy(update={"value": self._adapted[key]})
        return jobs

    def _read_result(self, name: str, ref: ResultRef) -> None:
        jobs = self._fetch_jobs(ref)
        stand_ins = list_stand_ins(self._get_annotation(name), is_fan_out=ref.is_fan_out)
        if not stand_ins:
            jobs = [job for job in jobs if job.status == "completed"]

        def collect(restore: Callable[[JobResult], Any]) -> object:
            values = [
                restore(job) if job.status == "completed" else _stand_in(job, stand_ins) for job in jobs
            ]
            return values if ref.is_fan_out else next(iter(values), None)

        self.plain[name] = to_jsonable_python(collect(lambda job: as_plain_json(job.value)))
        try:
            writer = self._find_writer(ref.step_id)
            value = collect(lambda job: self._restore(writer, ref.step_id, job.value, job.snapshot))
        except ValueError as error:
            is_signal = self._steps[ref.step_id]["run"] == WorkflowTool.RECEIVE
            if (
                is_signal
                and isinstance(error, ValidationError)
                and (not self._request.needs_adaptation or _is_from_validator(error))
            ):
                detail = (
                    f"The value that step {ref.step_id!r} has received is not valid. Rerun from that step."
                )
                raise InvalidInput.from_validation(error, detail, "work.payload") from None
            if self._request.needs_adaptation and isinstance(error, ValidationError):
                # The server does not know a rule that JSON Schema lacks, such as `decimal_places`.
                detail = f"This version cannot read the result of step {ref.step_id!r}."
                raise InvalidInput.from_validation(error, detail, UNREADABLE) from None
            self._require_annotation(name, f"step {ref.step_id!r}")
            self._unrestored.append(ref.step_id)
        else:
            self._offer(name, value, writer.annotation)

    def _restore(self, writer: ValueType, step_id: str, stored: object, snapshot: str | None) -> Any:
        step = self._steps[step_id]
        if step["run"] == WorkflowTool.RECEIVE and any(
            key.startswith(f"{step_id}/") for key in self.converted
        ):
            return _restore_unchanged(ValueType(writer.annotation), stored, snapshot)
        # One of a child's tasks has written its result.
        if not ("signature" in step or step["run"] == WorkflowTool.CHILD):
            # Any caller can send a value, so its snapshot is not trusted.
            if step["run"] == WorkflowTool.RECEIVE and writer.annotation is not Untyped:
                return ValueType(writer.annotation).restore_sent(as_plain_json(stored), snapshot)
            return writer.refine(writer.restore(stored), snapshot)
        if self._request.needs_adaptation:
            return _restore_unchanged(writer, stored, snapshot)
        value = writer.restore_result(stored, snapshot, import_module)
        # Nobody has judged the data for a worker that is not registered with a release.
        return _require_fields(stored, value) if self._has_changed(step_id) else value

    def _has_changed(self, step_id: str) -> bool:
        """Return whether a step has other types here than in the run."""
        step = self._workflow.steps.get(step_id) if self._workflow else None
        return step is not None and step.document.get("signature") != self._steps[step_id].get("signature")

    def _read_config(self) -> None:
        """Pass the objects that the workflow's code has given, unless the run has other values."""
        step = self._workflow.steps.get(self._job.step_id) if self._workflow else None
        for name, value in step.fixed.items() if step is not None else ():
            if name not in self.plain:
                continue
            if self.plain[name] == dump_option(value):
                self._offer(name, deepcopy(value), Any)
            elif value != dump_option(value):
                try:
                    self._offer(name, ValueType(type(value)).restore(self.plain[name]), Any)
                except ValueError:
                    self._require_annotation(name, "the step's config")

    def _read_elements(self) -> None:
        """Restore the job's own element, and that of the job that it undoes."""
        spec = self._job.spec
        fan_out = self._steps[self._step["undoes"]] if "undone" in spec else self._step
        for name, source in self._step.get("arguments", {}).items():
            if source == ELEMENT and name not in self._step.get("config", {}):
                self._read_element(name, fan_out["for_each"], spec.get("undone", spec))
        if "signature" in self._step:
            return
        # In YAML, a task gets its element without naming it, and an undo gets it under the same name.
        if "element" in spec and takes_element_first(self._step) and self._parameters:
            self._read_element(next(iter(self._parameters)), self._step["for_each"], spec)
        undone = WorkHandler.by_name.get(fan_out["run"].removeprefix(TASK_PREFIX))
        if self._step.get("handles_unknown") and takes_element_first(fan_out) and isinstance(undone, Task):
            name = next(iter(undone.parameters), "")
            is_set = name in self._step.get("config", {}) or name in self._step.get("arguments", {})
            if name in self.plain and not is_set and name not in self._request.results:
                self._read_element(name, fan_out["for_each"], spec["undone"])

    def _read_element(self, name: str, source: str, spec: Mapping[str, Any]) -> None:
        if source in INVENTORY_SUBJECTS:
            if self._request.signature:
                self._offer(name, INVENTORY_TYPES[source].model_validate(self.plain[name]), Any)
        elif key := get_input_key(source):
            self._read_input(name, key, spec)
        else:
            try:
                writer = self._find_writer(source)
                self._offer(name, self._restore_element(writer, source, spec), writer.annotation)
            except ValueError:
                self._require_annotation(name, f"step {source!r}")
                self._unrestored.append(source)

    def _restore_element(self, writer: ValueType, source: str, spec: Mapping[str, Any]) -> Any:
        stored = expand(spec["element"], self._load)
        if spec.get("snapshot") or self._steps[source].get("for_each") or writer.annotation is Untyped:
            return self._restore(writer, source, stored, expand_snapshot(spec.get("snapshot"), self._load))
        with suppress(ValueError):
            (element,) = self._restore(writer, source, [stored], None)
            return element
        # A type such as `tuple[date, Decimal]` restores only the whole result.
        (job,) = self._fetch_jobs(ResultRef(step_id=source))
        return _list_in_stored_order(self._restore(writer, source, job.value, job.snapshot))[
            self._job.subject_id.int - 1
        ]

    def _read_input(self, name: str, key: str | None, spec: Mapping[str, Any] | None = None) -> None:
        """Restore the input, its field `key`, or the element of that field that a job's `spec` is for."""
        if self._input and key is None:
            self._offer(name, self._input.get_whole(), Any)
        elif self._input and key and (field := self._input.type.find_name(key)):
            value = self._input.get_field(field) if spec is None else self._input.get_element(field, spec)
            wanted = remove_shared_rules(self._get_annotation(name), self._input.type.get_annotation(field))
            # pydantic does not validate the default of `note: str = None` either.
            is_left_out = value is None and self._input.type.is_default(key, None)
            self._restored[name] = None if is_left_out else _convert(name, value, wanted)
        elif self._is_typed(self._job.definition.get("input_schema", {}).get("properties", {}).get(key)):
            self._require_annotation(name, "the workflow's input")


def _adapt_sources(job: JobSources, adaptation: Adaptation) -> JobSources:
    """Return the sources of a job as the worker's version reads them."""
    step = job.definition["jobs"][job.step_id] | {
        "arguments": adaptation.arguments,
        "config": adaptation.config,
    }
    changes: dict[str, object] = {
        "definition": job.definition | {"jobs": job.definition["jobs"] | {job.step_id: step}}
    }
    values = adaptation.values
    fields = {key: each for source, each in values.items() if (key := get_input_key(source))}
    if job.validation and job.validation.values:
        validated = values.get(INPUT, job.validation.values) | fields
        changes["validation"] = job.validation.model_copy(update={"values": validated})
    else:
        changes["input"] = values.get(INPUT, job.input) | fields
    if ELEMENT in values:
        changes["spec"] = _with_element(job.spec, {"element": values[ELEMENT]})
    return job.model_copy(update=changes)


def _with_element(spec: dict[str, Any], element: dict[str, Any]) -> dict[str, Any]:
    return spec | ({"undone": spec["undone"] | element} if "undone" in spec else element)


def _bind_again(request: AttemptRequest, job: JobSources) -> AttemptRequest:
    values = (job.validation and job.validation.values) or job.input
    arguments = RunArguments(job.definition, values, lambda name: WorkHandler.by_name[name].kind.spec)
    payload, results = split_results(arguments.bind_job(job.step_id, job.spec, job.subject_id))
    return request.model_copy(update={"payload": json.dumps(payload), "results": results})


def _restore_unchanged(writer: ValueType, stored: object, snapshot: str | None) -> Any:
    """Restore a result that another version has written, or raise `ValueError`.

    The run has acted on it, and a person may have approved it. So a new validator must not change it.
    """
    if snapshot:
        try:
            return _require_fields(stored, writer.restore_result(stored, snapshot, import_module))
        except ValueError:  # A class or a field can have another name by now.
            if is_open(writer.annotation):  # Then only the snapshot knows the classes.
                raise
    if writer.codec.has_validators:
        with suppress(ValueError, InvalidInput):
            value = writer.restore(stored)
            _require_kept(as_plain_json(stored), dump_plain(value, "result"))
            return value
        return restore_by_type(writer.annotation, stored, is_validated=True)
    return _require_fields(stored, writer.restore(stored)) if snapshot else writer.restore(stored)


def _require_fields(stored: object, value: object) -> object:
    """Return a restored value, unless a class that no annotation names has lost one of its fields."""
    if has_models(value):
        with suppress(InvalidInput):  # It has no JSON to compare, for example because of a NaN.
            _require_kept(as_plain_json(stored), dump_plain(value, "result"), compares_values=False)
    return value


def _stand_in(job: JobResult, accepted: set[type]) -> Failure | None:
    """Return what a parameter gets for a job without a result. One that was skipped has not failed."""
    if Failure not in accepted or (job.status == "skipped" and NoneType in accepted):
        return None
    return Failure(
        code="cancelled" if job.status == "cancelled" else job.reason or "", message=job.error or ""
    )


def _convert(name: str, value: object, wanted: Any) -> object:
    """Convert a field of the input. Its stored JSON cannot be used, as validators may have changed it."""
    if is_instance(value, wanted):
        return value
    reader = ValueType(wanted)
    if has_models(value):
        with suppress(ValidationError):
            return reader.codec.convert(value)
        return reader.restore(reader.dump(value, "payload"))
    try:
        return reader.codec.convert(value)
    except ValidationError as error:
        detail = f"The input does not fit the parameter {name!r}. Correct its annotation."
        raise InvalidInput.from_validation(error, detail, "work.payload") from None


def _list_in_stored_order(elements: Any) -> list[Any]:
    if isinstance(elements, set | frozenset):
        return sorted(elements, key=lambda each: json.dumps(dump_plain(each, "payload")))
    return list(elements)


def _require_kept(stored: object, kept: object, *, compares_values: bool = True) -> None:
    """Raise `ValueError` unless the JSON values `kept` have all of `stored`. They may have more fields."""
    if isinstance(stored, dict) and isinstance(kept, dict):
        for key, each in stored.items():
            if key not in kept:
                raise ValueError(f"The field {key!r} no longer exists.")
            _require_kept(each, kept[key], compares_values=compares_values)
    elif isinstance(stored, list) and isinstance(kept, list):
        for pair in zip(stored, kept, strict=True):
            _require_kept(*pair, compares_values=compares_values)
    elif compares_values and stored != kept:
        raise ValueError("A validator would change the value.")


class _Input:
    """A run's input, of which the server has checked only the JSON Schema.

    The first step validates it and stores the outcome for the others. Asking again could give another value,
    or refuse what the run itself has caused, such as a name that is now taken.

    Of a large input that needs no more validation, a step loads only the fields or the element that it takes.
    """

    def __init__(
        self,
        input_type: InputType,
        job: JobSources,
        ask: Ask,
        load: LoadText,
        request: AttemptRequest,
    ) -> None:
        self.type = input_type
        self._job = job
        self._ask = ask
        self._load = load
        self._item_id = request.id
        self._is_adapted = request.needs_adaptation
        self._validation = job.validation or InputValidation()
        self._is_same_version = job.definition.get("input_schema", {}) == input_type.schema
        self._outcome: Any = None
        """The validated input, or the exception with which a validator has refused it."""
        is_large = any(find_references([job.input, self._validation.values]))
        self._can_load_parts = is_large and self._is_same_version
        self._is_loaded = False

    def load(self) -> None:
        """Restore or validate the input. Raise `InvalidInput` if it is invalid, so the step must not run."""
        is_valid = self._validation.by or self.type.is_plain_json
        if not (self._can_load_parts and is_valid):
            self._load_whole()

    def _load_whole(self) -> None:
        if self._is_loaded:
            return
        self._is_loaded = True
        self._job = self._job.model_copy(update={"input": expand(self._job.input, self._load)})
        self._validation = self._validation.expand(self._load)
        if self._restore_snapshot():
            return
        self._validate()
        if self._is_adapted and self._job.validation and self._is_accepted():
            self._keep_accepted_values()
        if self._validation.by:
            return
        if isinstance(error := self._outcome, Exception):
            # A step that runs beside this one may have accepted the input, and then outdated a validator.
            if latest := self._ask(GET_JOB_SOURCES, self._item_id).validation:
                self._validation = latest.expand(self._load)
            if self._job.validation and not self._is_accepted() and self._is_refusal(error):
                self._refuse(error)
        elif self._can_load_parts and not (self.type.codec.has_validators or self._validation.snapshot):
            self._ask(SAVE_VALIDATION, InputValidation(by="worker"))  # Other jobs need not load it.
        elif self._can_load_parts or self.type.codec.has_validators:
            validated = self.type.dump_validated(self._outcome, self._job.input)
            if self._job.definition.get("reuse") and not self._is_accepted():
                self._require_same_key(validated.values or {})
            self._validation = self._ask(SAVE_VALIDATION, validated).expand(self._load)
        self._restore_snapshot()

    def _keep_accepted_values(self) -> None:
        """Undo what the validators of this version have made of an input that the run has acted on."""
        if isinstance(self._outcome, Exception) or not self.type.codec.has_validators:
            return
        try:
            _require_kept(self._values, self.type.dump_validated(self._outcome, self._values).values)
        except ValueError:
            with suppress(ValueError):  # No step takes a field that has another type by now.
                self._outcome = self.type.restore_accepted(self._values, is_validated=True)

    def _require_same_key(self, validated: Mapping[str, Any]) -> None:
        """The server made the key before validation, so each spelling of one order would get its own run."""
        if not isinstance(key := self._job.definition.get("key"), dict):
            return
        field = key["input"]
        sent = self._job.input[field]
        keys = {format_run_key("", self.type.schema, field, each) for each in (sent, validated[field])}
        if len(keys) > 1:
            detail = (
                f"This workflow runs once per key, but validation changes its key {field!r} from {sent!r} to "
                f"{validated[field]!r}, which may have run already. Start a run with the validated value."
            )
            raise InvalidInput(detail, code=WRONG_ARGUMENTS)

    def _restore_snapshot(self) -> bool:
        snapshot = self._validation.snapshot
        if snapshot and self._validation.by == "caller":
            try:
                self._outcome = self.type.restore_declared(snapshot)
            except ValueError as error:
                if self._is_adapted:  # A class or a field has another name by now.
                    return False
                detail = f"Cannot read the run's input. Start a worker with the caller's code. {error}"
                raise InvalidInput(detail, code=UNREADABLE) from None
            return True
        if snapshot and self._validation.by == "worker":
            with suppress(ValueError):  # Its class has changed.
                self._outcome = self.type.restore_result(None, snapshot, import_module)
                return True
        return False

    def _validate(self) -> None:
        try:
            self._outcome = self.type.refine(self.type.restore(self._job.input), self._validation.snapshot)
        except Exception as error:
            if classify(error).is_transient:  # A validator can call a service.
                raise
            self._outcome = error

    def _is_accepted(self) -> bool:
        """Return whether it is too late to refuse the input, because the run has acted on it."""
        steps = self._job.definition["jobs"]
        step = steps[self._job.step_id]
        earlier = [steps[each] for each in list_completed(steps, step)]
        if not self._job.validation:
            earlier = [each for each in earlier if INPUT in each.get("arguments", {}).values()]
        is_approved = self._is_adapted and any(each["run"] == WorkflowTool.APPROVAL for each in earlier)
        has_acted = "undoes" in step or any(map(_proves_input_valid, earlier))
        return bool(self._validation.by) or is_approved or has_acted

    def _is_refusal(self, error: Exception) -> bool:
        """Return False if the error may only mean that the input's class has other rules by now."""
        if (self._is_same_version and not self._is_adapted) or not isinstance(error, ValidationError):
            return True
        return _is_from_validator(error)

    def get_whole(self) -> object:
        self._load_whole()
        if isinstance(self._outcome, Exception):
            if self._is_accepted():
                with suppress(ValueError):
                    return self.type.restore_accepted(self._values, is_validated=self._is_validated)
            self._refuse(self._outcome)
        return self._outcome

    @property
    def _values(self) -> dict[str, Any]:
        return self._validation.values or self._job.input

    @property
    def _is_validated(self) -> bool:
        """Whether `_values` are final, so that no validator may change them."""
        is_final = self._is_adapted and self._job.validation is not None and self._is_accepted()
        return bool(self._validation.values) or is_final

    def _restore_part(self, name: str, stored: object, snapshot: str | None, by: str | None) -> Any:
        """Restore a field, or a list with one of its elements. Raises `ValueError` if that needs the rest."""
        snapshot = expand_snapshot(snapshot, self._load)
        if snapshot and by == "caller":
            return self.type.restore_declared(snapshot)
        if snapshot and by == "worker":
            return self.type.restore_result(None, snapshot, import_module)
        if self.type.codec.has_validators or (self._validation.snapshot and not snapshot):
            raise ValueError(name)
        value = self.type.restore_field(name, expand(stored, self._load), is_validated=False)
        return self.type.refine(value, snapshot)

    def get_field(self, name: str) -> Any:
        if not self._is_loaded:
            snapshot = find_field_snapshot(self._validation.snapshot, name)
            with suppress(ValueError, KeyError):
                stored = self._values[self.type.get_key(name)]
                return self._restore_part(name, stored, snapshot, self._validation.by)
        self._load_whole()
        if isinstance(self._outcome, Exception):
            key = self.type.get_key(name)
            with suppress(ValueError, KeyError):
                return self.type.restore_field(name, self._values[key], is_validated=self._is_validated)
        return getattr(self.get_whole(), name)

    def get_element(self, name: str, spec: Mapping[str, Any]) -> object:
        is_list = get_origin(self.type.fields[name].annotation) is list
        if not self._is_loaded and is_list and self.type.get_key(name) == name:
            snapshot = spec.get("snapshot")
            with suppress(ValueError):
                stored = [as_plain_json(spec["element"])]
                return self._restore_part(name, stored, snapshot and f"[{snapshot}]", spec.get(VALIDATED_BY))[
                    0
                ]
        self._load_whole()
        elements = _list_in_stored_order(self.get_field(name))
        if len(elements) != len(self._values[self.type.get_key(name)]):
            detail = (
                f"Validation changes the number of elements in the input {name!r}, so they do not match the "
                "jobs of this fan-out. Start a new run."
            )
            raise InvalidInput(detail, code=WRONG_ARGUMENTS)
        return elements[self._job.subject_id.int - 1]

    def _refuse(self, error: Exception) -> NoReturn:
        detail = f"The run's input is no valid {self.type.annotation.__name__}."
        if not isinstance(error, ValidationError):
            raise InvalidInput(f"{detail} {type(error).__name__}: {error}", code=WRONG_ARGUMENTS) from error
        if self._is_refusal(error):
            detail = f"{detail} Start a run with a corrected input."
            raise InvalidInput.from_validation(error, detail, WRONG_ARGUMENTS) from None
        detail = f"{detail} Start a worker with the run's own code, add a conversion, or cancel the run."
        raise InvalidInput.from_validation(error, detail, UNREADABLE) from None


def _is_from_validator(error: ValidationError) -> bool:
    return any(each["type"] in _RAISED_BY_VALIDATORS for each in error.errors())


def _proves_input_valid(step: Mapping[str, Any]) -> bool:
    """Return whether a step can complete only by calling its function."""
    return "signature" in step and not (step.get("tolerance") or step.get("for_each"))
