"""Decides whether a version of an application can run the remaining steps of a run. No I/O.

`runlane.work.declared_types` has the rule for one value. This module knows where a step's arguments come
from, and who reads its result. `stored_runs` loads what it needs.

Readers are judged before a step starts, because afterwards its effect has happened.

Source: `docs/guides/workflows/deploy.md`, "Change a model or a signature".
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Any, Final, cast
from uuid import UUID

from runlane.registry.compatibility.value_versions import Output, list_versions, name_result_value
from runlane.work.declared_types import (
    ANY,
    NO_VALUE,
    DeclaredType,
    Misfit,
    Reader,
    build_rename_misfit,
    check_covers,
    covers,
    distrusting_schemas,
    is_same_value,
)
from runlane.work.task_versions import TaskVersion, match_parameters
from runlane_sdk._engine.arguments import ELEMENT, INPUT, RESULT, get_input_key
from runlane_sdk._engine.child_signals import SEPARATOR, name_signal
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.linked_runs import PassedInput
from runlane_sdk._engine.step_graph import TASK_PREFIX, WorkflowTool, find_upstream
from runlane_sdk._values.large_values import is_reference
from runlane_sdk._values.snapshots import describe_elements, find_field_snapshot
from runlane_sdk._values.untyped import as_plain_json, wrap
from runlane_sdk._workflow_steps import list_completed
from runlane_sdk.errors import InvalidInput
from runlane_sdk.steps import Adaptation, Convertible, StepToCheck, ValueVersion, name_result

Document = Mapping[str, Any]
"""A definition, or one of its steps, as JSON values."""

_READING_OPTIONS: Final = {
    WorkflowTool.WAIT: "until",
    WorkflowTool.RECEIVE: "until",
    WorkflowTool.RETEST: "finding",
    WorkflowTool.CHILD: "input",
}
"""By tool, the option that names a step whose result the server itself reads."""
_NO_RELEASE: Final = (
    "The step's `signature` pins it to other types than this version has, and the run has no release that "
    "shows whether its values fit."
)
_CHILD_RELEASE: Final = "child"
"""Stands for the release of a child that has yet to start. A real name has an `@`."""
_NEXT_RELEASE: Final = "next"
"""Likewise, for the next iteration of a loop."""


def declare(schema: object) -> DeclaredType:
    """Return the type of a schema in a definition. Each run has a copy, but they share the parsed type."""
    return _parse_type(json.dumps(schema))


@lru_cache(maxsize=256)
def _parse_type(text: str) -> DeclaredType:
    return DeclaredType(json.loads(text))


def get_task_name(step: Document) -> str | None:
    run = str(step.get("run", ""))
    return run.removeprefix(TASK_PREFIX) if run.startswith(TASK_PREFIX) else None


@dataclass(frozen=True, slots=True)
class Code:
    """One version of an application."""

    workflows: Mapping[str, Document] = field(default_factory=dict)
    """Definitions by name."""
    tasks: Mapping[str, TaskVersion] = field(default_factory=dict)
    conversions: Mapping[str, Collection[str]] = field(default_factory=dict)
    digests: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """By workflow, these fields of its `WorkflowSpec`."""

    @classmethod
    def from_declarations(cls, declared: Mapping[str, Document], tasks: Mapping[str, TaskVersion]) -> Code:
        return cls(
            {name: each["spec"]["definition"] for name, each in declared.items()},
            tasks,
            {name: each["spec"].get("conversions", ()) for name, each in declared.items()},
            {name: each.get("digests", {}) for name, each in declared.items()},
        )

    def converts(self, workflow: str, source: str) -> bool:
        return source in self.conversions.get(workflow, ())

    def find_input_type(self, workflow: str) -> DeclaredType | None:
        if not (definition := self.workflows.get(workflow)):
            return None
        for step in definition["jobs"].values():
            task = self.tasks.get(get_task_name(step) or "")
            if task and task.types.input:
                return task.input
        return declare(definition.get("input_schema"))

    def find_result_type(self, step: Document | None, depth: int = 10) -> DeclaredType | None:
        """Return the type of the result of one of a step's jobs, or None if this code does not declare it."""
        if step is None or not depth:
            return None
        config = step.get("config", {})
        if step["run"] == WorkflowTool.RECEIVE:
            return declare(config.get("schema"))
        if step["run"] == WorkflowTool.CHILD:
            steps = self.workflows.get(config["workflow"], {}).get("jobs", {})
            return self.find_result_type(steps.get(config.get("result")), depth - 1)
        task = self.tasks.get(get_task_name(step) or "")
        return task.result if task else None


@dataclass(frozen=True, slots=True)
class StoredResult:
    """The outcome of a job that has ended."""

    subject_id: UUID
    value: object
    is_completed: bool = True
    release: str | None = None
    """The release that has written the value."""
    is_copied: bool = False
    """Whether it comes from a run that this one repeats."""
    task: str | None = None
    """The task that has written it. After a rerun on another release, that need not be its step's."""
    snapshot: str | None = None


@dataclass(frozen=True, slots=True)
class RunData:
    """All that a run has stored, as far as its remaining steps depend on it."""

    definition: Document
    release: str | None
    input: Mapping[str, object] | None
    """None for a child that has yet to start."""
    remaining: Sequence[str]
    """The steps that may still run, which includes the compensations that it owes."""
    results: Mapping[str, Sequence[StoredResult]] = field(default_factory=dict)
    """By step. An ended step without an entry is not judged."""
    added_defaults: Mapping[str, Mapping[str, object]] = field(default_factory=dict)
    """By step, the `Reader.added` of the attempts that other releases have made."""
    started: Collection[str] = ()
    """The remaining steps that have started all their children, which are runs of their own."""
    is_looping: bool = False
    """Whether the current release is to start its next run."""
    unread: Mapping[str, Sequence[StoredResult]] = field(default_factory=dict)
    """By step, the signals that wait in its chain or for its children."""
    parent: tuple[RunData, str] | None = None
    """Its parent, and the step that waits for it."""
    outputs: Mapping[str, Sequence[Output]] = field(default_factory=dict)
    """By `Convertible.name`, what conversions have made of its values, oldest first."""
    validation: InputValidation | None = None
    given_input: Mapping[str, object] | None = None
    """The input before its validation, if `input` is the outcome. These two are loaded only for a check."""
    input_release: str | None = None
    """For an iteration that has yet to start, the release that has written its input."""


@dataclass(frozen=True, slots=True)
class _Source:
    """Where an argument comes from, with the type of each of its values in three versions."""

    path: str
    values: Sequence[tuple[str, object, DeclaredType | None]] = ()
    """Each with its key in `Adaptation.values` and the type that has written it."""
    coming: DeclaredType | None = None
    """The type that will write its remaining values."""
    is_open: bool = False
    own: DeclaredType | None = None
    """Its type in the run's release."""
    new: DeclaredType | None = None
    """Its type in the code that is judged."""
    is_collected: bool = False
    """Whether the parameter gets the values as a list."""
    may_lack_value: bool = False

    def split(self) -> _Source:
        """Return the source of the elements of these lists."""
        values = [
            (ELEMENT, element, written and written.element)
            for _, value, written in self.values
            for element in _list_elements(value)
        ]
        coming, own, new = (each and each.element for each in (self.coming, self.own, self.new))
        return replace(self, path=f"{self.path}[]", values=values, coming=coming, own=own, new=new)


@dataclass(frozen=True, slots=True)
class JobRef:
    """The job of an attempt. Only its own element has to fit."""

    subject_id: UUID
    spec: Mapping[str, Any]


class RunFit:
    """Judges one run against one version of the code. `releases` has the versions that the run refers to."""

    def __init__(self, run: RunData, code: Code, releases: Mapping[str | None, Code]) -> None:
        self._run = run
        self._code = code
        self._releases = releases
        self._own = releases.get(run.release) or Code()
        self._name: str = run.definition["name"]
        self._steps: Mapping[str, Document] = run.definition["jobs"]
        self._new_steps: Mapping[str, Document] = code.workflows.get(self._name, {}).get("jobs", {})
        self._argument_misfits: dict[str, Misfit | None] = {}
        self._misfits: dict[str, Misfit | None] = {}
        self._convertible: dict[str, dict[str, Convertible]] = {}

    @property
    def run(self) -> RunData:
        return self._run

    @property
    def own(self) -> Code:
        """The code of the run's release."""
        return self._own

    def list_misfits(self) -> Iterator[tuple[str, Misfit]]:
        """Yield each step at which the run would wait for other code, with the reason."""
        for step_id in self._run.remaining:
            if misfit := self.find_misfit(step_id):
                yield step_id, misfit
        if self._run.is_looping:
            try:
                with distrusting_schemas():
                    self._check_next_run()
            except Misfit as misfit:
                yield self._run.definition["repeat"]["step"], misfit

    def find_misfit(self, step_id: str) -> Misfit | None:
        """Return why the code cannot run one of the remaining steps, or None if it can."""
        if step_id not in self._misfits and step_id not in self._run.started:
            try:
                with distrusting_schemas():
                    self._check_step(step_id)
            except Misfit as misfit:
                self._misfits[step_id] = misfit
        return self._misfits.setdefault(step_id, None)

    def _check_step(self, step_id: str) -> None:
        if self._steps[step_id]["run"] == WorkflowTool.CHILD:
            self._check_future_child(step_id)
        elif "signature" in self._steps[step_id]:
            self._check_arguments(step_id)
            self._check_readers(step_id)

    def adapt(self, step_id: str, job: JobRef) -> tuple[Adaptation, dict[str, object]]:
        """Return how the code runs one job, and the defaults that it adds. Raises `Misfit`."""
        with distrusting_schemas():
            adaptation, added = self._read_arguments(step_id, job)
            self._check_readers(step_id)
            return self._add_convertible(step_id, adaptation), added

    def describe_step(self, step_id: str) -> StepToCheck:
        """Like `adapt`, for all jobs of a step that fits. `values` has a fan-out's whole list."""
        step = self._steps[step_id]
        adaptation, _ = self._read_arguments(step_id, None)
        if adaptation.values.pop(ELEMENT, None) is not None:
            source = self._describe(self._steps[step.get("undoes", step_id)]["for_each"], step_id, None)
            with suppress(Misfit):
                adaptation.values.update(_read_source(source, None, ANY, Reader()))

        def is_pending(origin: str) -> bool:
            if origin.startswith(INPUT):
                return self._run.input is None
            results = self._run.results.get(step["undoes"] if origin == RESULT else origin, ())
            return origin != ELEMENT and not any(each.is_completed for each in results)

        pending = [name for name, origin in adaptation.arguments.items() if is_pending(origin)]
        return StepToCheck(
            step_id=step_id, adaptation=self._add_convertible(step_id, adaptation), pending=pending
        )

    def _add_convertible(self, step_id: str, adaptation: Adaptation) -> Adaptation:
        undone = self._steps[step_id].get("undoes", step_id)
        own = {RESULT: undone, ELEMENT: self._steps[undone].get("for_each", "")}
        sources = {own.get(origin, origin) for origin in adaptation.arguments.values()}
        for source in (INPUT, *(sources & self._steps.keys())):
            adaptation.convertible.update(self.list_convertible(source))
        return adaptation

    def list_convertible(self, source: str) -> dict[str, Convertible]:
        """Return the values of `$input` or a step that the code can convert, or read in a converted form."""
        if source not in self._convertible:
            found = self._convertible[source] = {}
            converts = self._code.converts(self._name, source)
            wanted = self._find_source_type(source, self._code) if converts or self._run.outputs else None
            for key, name, original, written in self._list_originals(source) if wanted else ():
                known = self._run.outputs.get(name, ())
                outputs = [
                    (each, self._find_source_type(source, self._releases.get(each.release) or Code()))
                    for each in known
                    # A corrected function replaces an output that no attempt has used.
                    if each.is_used or not converts or self._releases.get(each.release) is self._code
                ]
                stored = list_versions(source, name, (original, written), outputs, known, wanted or ANY)
                if converts or stored.outputs:
                    found[key] = stored
        return self._convertible[source]

    def _list_originals(self, source: str) -> Iterator[tuple[str, str, ValueVersion, DeclaredType | None]]:
        """Yield each stored value with its key in an `Adaptation`, its name and the type that wrote it."""
        if source == INPUT and self._run.input is not None:
            yield INPUT, INPUT, ValueVersion(value=wrap(dict(self._run.input))), self._own_input
        for each in self._run.results.get(source, ()):
            if each.is_completed and each.value is not None:
                element_id = each.subject_id if "for_each" in self._steps[source] else None
                name = name_result_value(source, element_id, each.value)
                version = ValueVersion(value=each.value, snapshot=each.snapshot)
                yield name_result(source, each.subject_id), name, version, self._find_writer(source, each)

    def _find_source_type(self, source: str, code: Code) -> DeclaredType | None:
        if source == INPUT:
            return code.find_input_type(self._name)
        step = self._steps[source]
        namesake = code.workflows.get(self._name, {}).get("jobs", {}).get(source)
        return code.find_result_type(step if get_task_name(step) else namesake)

    def _needs_conversion(self, source: str, key: str) -> bool:
        """Return whether a worker gets a value only in a converted form, which has the code's own type."""
        stored = self.list_convertible(source).get(key)
        return stored is not None and stored.original is None

    @cached_property
    def _is_input_converted(self) -> bool:
        if self._run.input is None:
            return self._code.converts(self._name, INPUT) and not covers(self._new_input, self._own_input)
        return self._needs_conversion(INPUT, INPUT)

    def has_other_types(self, step_id: str) -> bool:
        """Return whether the code has changed the parameters or the result of a step's function."""
        return bool(self._get_task(step_id).types.signature != self._steps[step_id]["signature"])

    def check_result(self, step_id: str) -> None:
        """Raise `Misfit` unless the code's own version of a step can read what that step has stored."""
        readers = [self._steps[key] for key in self._run.remaining if "signature" not in self._steps[key]]
        # The server itself can call no conversion.
        is_passed_on = any(step_id in (_get_read_step(each), each.get("for_each")) for each in readers)
        source = self._describe_step(step_id, may_convert=not is_passed_on)
        for _, value, written in source.values if source.new else ():
            Reader().read(value, written, source.new or ANY, step_id)

    def _get_task(self, step_id: str) -> TaskVersion:
        name = get_task_name(self._steps[step_id]) or ""
        if not (task := self._code.tasks.get(name)):
            raise Misfit("", f"The function {name} does not exist in this version.")
        return task

    def _find_own_task(self, step_id: str) -> TaskVersion | None:
        step = self._steps[step_id]
        versions = (code.tasks.get(get_task_name(step) or "") for code in (self._own, self._code))
        known = (each for each in versions if each and each.types.parameters)
        return next((each for each in known if each.types.signature == step["signature"]), None)

    def _find_undone_task(self, step_id: str) -> TaskVersion | None:
        undone_id = self._steps[step_id].get("undoes", "")
        return self._find_own_task(undone_id) if "signature" in self._steps.get(undone_id, {}) else None

    def _find_own_result_type(self, step_id: str) -> DeclaredType | None:
        if "signature" not in self._steps[step_id]:
            return self._own.find_result_type(self._steps[step_id])
        task = self._find_own_task(step_id)
        return task.result if task else None

    def _check_arguments(self, step_id: str) -> None:
        if step_id not in self._argument_misfits:
            try:
                self._read_arguments(step_id, None)
            except Misfit as misfit:
                self._argument_misfits[step_id] = misfit
        if found := self._argument_misfits.setdefault(step_id, None):
            raise found

    def _read_arguments(self, step_id: str, job: JobRef | None) -> tuple[Adaptation, dict[str, object]]:
        task = self._get_task(step_id)
        own = self._find_own_task(step_id)
        if not task.types.parameters and self.has_other_types(step_id):
            raise Misfit("", "Runlane does not know the types of this version. Start one of its workers.")
        if self._run.release is None and self.has_other_types(step_id):
            raise Misfit("", _NO_RELEASE)
        reader = Reader()
        adaptation = self._bind(step_id, task, own, reader)
        wanted = task.parameters.fields
        declared = own.parameters.fields if own else {}
        undone = self._find_undone_task(step_id)
        for name, value in adaptation.config.items():
            if name in wanted and name not in reader.added:
                written = declared.get(name) or (undone.parameters.fields.get(name) if undone else None)
                adaptation.config[name] = reader.read(value, written, wanted[name], name)
        for name, origin in adaptation.arguments.items():
            source = self._describe(origin, step_id, job)
            changed = _read_source(source, declared.get(name), wanted.get(name, ANY), reader)
            adaptation.values.update(changed)
        self._check_defaults(step_id, reader.added)
        return adaptation, reader.added

    def _bind(self, step_id: str, task: TaskVersion, own: TaskVersion | None, reader: Reader) -> Adaptation:
        """Keep the run's arguments, and fill the new parameters as the code's own workflow would."""
        step = self._steps[step_id]
        adaptation = Adaptation(
            arguments=dict(step.get("arguments", {})), config=dict(step.get("config", {}))
        )
        passed = [*adaptation.arguments, *adaptation.config]
        new_step = self._find_new_step(step_id) or {}
        undone = self._steps.get(step.get("undoes", ""), {})
        used = undone.get("config", {}) if "signature" in undone else {}
        defaulted = []
        for name in task.parameters.fields:
            is_required = name in task.parameters.required
            if name in passed or (own and name in own.parameters.fields and not is_required):
                continue
            origin = new_step.get("arguments", {}).get(name, "")
            key = get_input_key(origin)
            if name in used:  # A compensation gets what its step was given, whatever the default is now.
                adaptation.config[name] = used[name]
                passed.append(name)
            elif origin and self._has_source(step_id, origin):
                adaptation.arguments[name] = origin
                passed.append(name)
            elif key and key in self._new_input.model.defaults:
                adaptation.arguments[name] = origin
                adaptation.values[origin] = reader.added[f"input.{key}"] = self._get_new_default(key)
                defaulted.append(name)
            elif key:
                raise Misfit(f"input.{key}", NO_VALUE)
            elif origin in self._steps:
                raise Misfit(name, f"takes the result of step {origin!r}, which this run does not wait for.")
            elif name in new_step.get("config", {}):
                adaptation.config[name] = reader.added[name] = new_step["config"][name]
                defaulted.append(name)
            elif not is_required:
                reader.added[name] = task.parameters.defaults.get(name)
                defaulted.append(name)
        written = own or self._own.tasks.get(get_task_name(step) or "")  # Its age is known, if not its types.
        for name in match_parameters(
            passed, defaulted, written, task, lambda name: self._is_dispensable(step_id, name, own)
        ):
            adaptation.arguments.pop(name, None)
            adaptation.config.pop(name, None)
        is_fan_out = "for_each" in step and "undoes" not in step
        if is_fan_out and new_step and "for_each" not in new_step:
            raise Misfit("", "The step runs for each element of a list, but its function now runs once.")
        return adaptation

    def _get_new_default(self, key: str) -> object:
        """Return the default of a field that the run's input lacks, unless it may be a renamed field."""
        wanted = self._new_input.model
        given = self._run.input
        for former in self._own_input.model.fields:
            is_kept = given is not None and is_same_value(given.get(former), wanted.defaults[key])
            if former not in wanted.fields and not is_kept:
                raise build_rename_misfit(f"input.{former}", key)
        return wanted.defaults[key]

    def _find_new_step(self, step_id: str) -> Document | None:
        """Return the entry in the code's workflow that has the same function, or else the same name."""
        step = self._steps[step_id]
        namesake = self._new_steps.get(step_id)
        if not get_task_name(step) or (namesake and namesake["run"] == step["run"]):
            return namesake
        return next((each for each in self._new_steps.values() if each["run"] == step["run"]), None)

    @cached_property
    def _own_input(self) -> DeclaredType:
        schema = self._run.definition.get("input_schema")
        is_declared = self._own.workflows.get(self._name, {}).get("input_schema") == schema
        return (self._own.find_input_type(self._name) if is_declared else None) or declare(schema)

    @cached_property
    def _new_input(self) -> DeclaredType:
        return self._code.find_input_type(self._name) or ANY

    def _has_source(self, step_id: str, origin: str) -> bool:
        step = self._steps[step_id]
        if origin == ELEMENT:
            return "for_each" in self._steps[step.get("undoes", step_id)]
        if origin == RESULT:
            return "undoes" in step
        if key := get_input_key(origin):
            if self._is_input_converted:
                return key in self._new_input.model.fields
            return key in (self._own_input.model.fields if self._run.input is None else self._run.input)
        needs = {
            name: [each["undoes"]] if "undoes" in each else each.get("needs", ())
            for name, each in self._steps.items()
        }
        return origin == INPUT or origin in find_upstream(needs, step_id)

    def _is_dispensable(self, step_id: str, name: str, own: TaskVersion | None) -> bool:
        """Return whether an argument is a default, or data that the code knows and does not use here."""
        step = self._steps[step_id]
        if name in step.get("config", {}):
            tasks = (own, self._find_undone_task(step_id))  # A compensation shares its step's options.
            return any(
                (name, step["config"][name]) in each.parameters.defaults.items() for each in tasks if each
            )
        origin = step["arguments"][name]
        if origin.startswith(INPUT) and self._is_input_converted:
            return True
        source = self._describe(origin, step_id, None)
        if origin == INPUT:
            source = replace(source, new=self._code.find_input_type(self._name))
        if source.new is None:
            key = get_input_key(origin)
            defaults = self._own_input.model.defaults
            return key in defaults and all(value == defaults[key] for _, value, _ in source.values)
        try:
            _read_source(source, None, ANY, Reader())
        except Misfit:
            return False
        return True

    def _check_defaults(self, step_id: str, added: Mapping[str, object]) -> None:
        for earlier_id in (step_id, self._steps[step_id].get("undoes", "")):
            for path, value in self._run.added_defaults.get(earlier_id, {}).items():
                if added.get(path, value) != value:
                    raise Misfit(
                        path, f"has another default than an attempt of step {earlier_id!r} was given."
                    )

    def _describe(self, origin: str, step_id: str, job: JobRef | None) -> _Source:
        step = self._steps[step_id]
        if origin == ELEMENT:
            return self._describe_elements(self._steps[step.get("undoes", step_id)]["for_each"], job)
        if origin.startswith(INPUT):
            return self._describe_input(get_input_key(origin))
        if origin == RESULT:
            source = self._describe_step(step["undoes"], job)
            # Without `handles_unknown`, an undo runs only for a completed job.
            return replace(source, may_lack_value=source.may_lack_value and "handles_unknown" in step)
        if origin not in self._steps:  # A corrected compensation can ask for it.
            raise Misfit(origin, "is the result of a step that this run does not have.")
        source = self._describe_step(origin)
        is_certain = origin in list_completed(self._steps, step) and "tolerance" not in self._steps[origin]
        is_fan_out = "for_each" in self._steps[origin]
        may_lack_value = source.may_lack_value and not (is_fan_out or is_certain)
        return replace(source, is_collected=is_fan_out, may_lack_value=may_lack_value)

    def _describe_input(self, key: str | None) -> _Source:
        given = self._run.input
        if key is None:
            source = _Source("input", own=self._own_input)
        else:
            own, new = (each.model.fields.get(key) for each in (self._own_input, self._new_input))
            source = _Source(f"input.{key}", own=own, new=new)
        if self._is_input_converted:
            if key is not None and source.new is None:
                raise Misfit(source.path, "is missing from the converted input. Keep its name as an alias.")
            return source
        if given is None:
            return replace(source, coming=source.own, is_open=True)
        if key is None:
            return replace(source, values=[(INPUT, dict(given), source.own)])
        if key not in given and source.own is None and key in self._new_input.model.required:
            raise Misfit(source.path, NO_VALUE)
        return replace(source, values=[(f"{INPUT}.{key}", given[key], source.own)] if key in given else [])

    def _describe_elements(self, origin: str, job: JobRef | None) -> _Source:
        if key := get_input_key(origin):
            source = self._describe_input(key).split()
        elif origin not in self._steps:  # The server itself provides hosts, services and findings.
            return _Source(origin)
        elif "for_each" in self._steps[origin]:
            source = self._describe_step(origin, job)
        else:
            source = self._describe_step(origin).split()
        values = source.values
        if job and values:
            element = job.spec.get("undone", job.spec).get("element")
            values = [(ELEMENT, _as_plain(element), values[0][2])]
        return replace(source, values=values, may_lack_value=False)

    def _describe_step(self, step_id: str, job: JobRef | None = None, *, may_convert: bool = True) -> _Source:
        step = self._steps[step_id]
        own = self._find_own_result_type(step_id)
        new = self._find_source_type(step_id, self._code)
        results = self._run.results.get(step_id, ())
        if job and "for_each" in step:
            results = [each for each in results if each.subject_id == job.subject_id]
        values = [
            (name_result(step_id, each.subject_id), _as_plain(each.value), self._find_writer(step_id, each))
            for each in results
            if each.is_completed
        ]
        is_open = step_id in self._run.remaining and not job and ("for_each" in step or not values)
        is_lacking = step_id in self._run.results and (not values or len(values) < len(results))
        is_new = is_open and (self._code.converts(self._name, step_id) or self._will_write(step_id))
        return _Source(
            step_id,
            [each for each in values if not (may_convert and self._needs_conversion(step_id, each[0]))],
            coming=(new if is_new else own) if is_open else None,
            is_open=is_open,
            own=own,
            new=new,
            may_lack_value=is_open or is_lacking,
        )

    def _will_write(self, step_id: str) -> bool:
        """Return whether this code, and not the run's own release, will produce a step's result."""
        if "signature" not in self._steps[step_id]:
            return bool(self._steps[step_id]["run"] == WorkflowTool.CHILD)
        try:
            self._check_arguments(step_id)
        except Misfit:
            return False
        return True

    def _find_writer(self, step_id: str, result: StoredResult) -> DeclaredType | None:
        step = self._steps[step_id]
        code = self._releases.get(result.release) or Code()
        if step["run"] == WorkflowTool.RECEIVE:  # Its sender can have had any version.
            versions = [code.workflows.get(self._name, {}).get("jobs", {}).get(step_id), step]
            types = (each for each in map(code.find_result_type, versions) if each)
            return next((each for each in types if each.accepts(_as_plain(result.value))), None)
        if step["run"] == WorkflowTool.CHILD:
            return code.find_result_type(step)
        if not result.task:
            return None
        if task := code.tasks.get(result.task):
            return task.result
        return (self._find_own_result_type(step_id) if result.release == self._run.release else None) or ANY

    def _check_readers(self, step_id: str) -> None:
        """Raise `Misfit` unless every reader that keeps the run's own types can take the new result."""
        if self.has_other_types(step_id):
            self._check_new_result(step_id, self._get_task(step_id).result)

    def _check_new_result(self, step_id: str, new: DeclaredType) -> None:
        own = self._find_own_result_type(step_id)
        if own and covers(own, new):
            return
        for reader_id in self._run.remaining:
            if self._needs_own_type(reader_id, step_id, new):
                need = f"Step {reader_id!r} needs the result as the run's release declares it."
                if own is None:
                    raise Misfit(step_id, f"may have another type. {need}")
                try:
                    check_covers(own, new, step_id)
                except Misfit as misfit:
                    raise Misfit(misfit.path, f"{misfit.problem} {need}") from None
        if self._run.parent:
            parent, child_step_id = self._run.parent
            if parent.definition["jobs"][child_step_id]["config"].get("result") == step_id:
                RunFit(parent, self._code, self._releases)._check_new_result(child_step_id, new)

    def _needs_own_type(self, reader_id: str, step_id: str, new: DeclaredType) -> bool:
        """Return whether a step reads another one's result, and cannot do so with this code."""
        reader = self._steps[reader_id]
        origins = set(reader.get("arguments", {}).values())
        is_split = self._steps[reader.get("undoes", reader_id)].get("for_each") == step_id
        if is_split and "for_each" not in self._steps[step_id] and new.element is None:
            return True
        if "signature" in reader:
            is_undo = reader.get("undoes") == step_id and RESULT in origins
            is_reader = step_id in origins or is_undo or (is_split and ELEMENT in origins)
            return is_reader and self.find_misfit(reader_id) is not None
        if not (is_split or _get_read_step(reader) == step_id):
            return False
        # The code's own workflow shows whether the server can use the new type in this place.
        successor = self._new_steps.get(reader_id, {})
        is_same_use = successor.get("run") == reader["run"] and successor.get("for_each") == reader.get(
            "for_each"
        )
        is_same_child = successor.get("config", {}).get("workflow") == reader.get("config", {}).get(
            "workflow"
        )
        return not (is_same_use and is_same_child and _get_read_step(successor) == _get_read_step(reader))

    def list_later_runs(self) -> Iterator[tuple[str, RunFit]]:
        """Yield the children and iterations that are yet to get stored values, each after its own step.

        Raises `Misfit` if an iteration cannot start.
        """
        for step_id in self._run.remaining:
            if self._steps[step_id]["run"] == WorkflowTool.CHILD and step_id not in self._run.started:
                prefix = name_signal(step_id, "")
                unread = self._run.unread.items()
                signals = {
                    name.removeprefix(prefix): each for name, each in unread if name.startswith(prefix)
                }
                for child in self._list_future_children(step_id, signals):
                    if signals or child.run.input is not None:
                        yield step_id, child
        if self._run.is_looping:
            yield from ((self._run.definition["repeat"]["step"], each) for each in self._list_next_runs())

    def _check_future_child(self, step_id: str) -> None:
        """Judge the children that a step has yet to start. Those that are open are runs of their own."""
        for child in self._list_future_children(step_id, {}):
            child._require_fit(f"the child {child._name}")

    def _require_fit(self, where: str) -> None:
        for step_id, misfit in self.list_misfits():
            raise Misfit(misfit.path, f"{misfit.problem} This is in step {step_id!r} of {where}.")

    def _list_future_children(
        self, step_id: str, signals: Mapping[str, Sequence[StoredResult]]
    ) -> Iterator[RunFit]:
        step = self._steps[step_id]
        name = step["config"]["workflow"]
        origin = step.get("for_each") or step["config"].get("input") or ""
        stored = self._run.results.get(origin, ())
        writer = self._releases.get(stored[0].release) if stored and not stored[0].is_copied else None
        if origin in self._steps and not stored and self._will_write(origin):
            writer = self._code
        owner = select_child_code(name, self._own, writer)
        if owner is self._code or name not in owner.workflows:
            return
        for given in self._list_child_inputs(step, origin):
            child = _build_future_run(owner.workflows[name], _CHILD_RELEASE, given)
            child = replace(child, parent=(self._run, step_id), results=signals)
            yield RunFit(child, self._code, {**self._releases, _CHILD_RELEASE: owner})

    def _list_child_inputs(self, step: Document, origin: str) -> Iterator[PassedInput | None]:
        """Yield the stored inputs of a step's children, and None if some are yet to be written."""
        run = self._run
        is_typed = bool(step["config"].get("is_typed"))
        validation = run.validation or InputValidation()
        by = validation.by
        if not origin or (origin.startswith(INPUT) and run.input is None):
            yield None
            return
        given = dict(run.input or {})
        if origin == INPUT:
            yield PassedInput(given, validation).select(origin, None, is_typed=is_typed)
            return
        if key := get_input_key(origin):
            stored = [(given.get(key), find_field_snapshot(validation.snapshot, key))]
        else:
            stored = [
                (each.value, each.snapshot) for each in run.results.get(origin, ()) if each.is_completed
            ]
            by = "worker"
        is_fan_out = "for_each" in self._steps.get(origin, {})
        for value, snapshot in stored:
            parts = [{"element": value, "snapshot": snapshot}]
            if "for_each" in step and not is_fan_out:
                parts = describe_elements(value, snapshot) if isinstance(value, list) else []
            for part in parts:
                with suppress(InvalidInput):  # Its job fails, whichever code is deployed.
                    yield PassedInput.from_part(
                        part["element"], cast("Any", part.get("snapshot")), by, is_typed=is_typed
                    )
        if origin in run.remaining and (is_fan_out or not stored):
            yield None

    def _check_next_run(self) -> None:
        for later in self._list_next_runs():
            if later.run.release != _NEXT_RELEASE:
                later._require_fit("the next iteration")

    def _list_next_runs(self) -> Iterator[RunFit]:
        """Yield the iteration that gets the stored next input, and one for each step's unread signals."""
        if not (definition := self._code.workflows.get(self._name)):
            raise Misfit("", f"The workflow {self._name} no longer exists, so its next run cannot start.")
        releases = {**self._releases, _NEXT_RELEASE: self._code}
        wanted = declare(definition.get("input_schema"))  # The server starts it, and can call no factory.
        step_id = self._run.definition["repeat"]["step"]
        for result in self._run.results.get(step_id, ()):
            if not (result.is_completed and isinstance(plain := _as_plain(result.value), dict)):
                continue
            given = PassedInput.from_result(result.value, result.snapshot, is_typed=True)
            try:
                values = read_next_input(plain, self._find_writer(step_id, result), self._own_input, wanted)
                later = _build_future_run(definition, _NEXT_RELEASE, replace(given, values=values))
            except Misfit:
                if not self._code.converts(self._name, INPUT):
                    raise
                # It keeps the steps that go with this input, and a worker converts that.
                kept = (self._releases.get(result.release) or Code()).workflows.get(self._name)
                later = _build_future_run(kept or self._run.definition, result.release, given)
            yield RunFit(replace(later, input_release=result.release), self._code, releases)
        for step_id, signals in self._run.unread.items():
            if SEPARATOR not in step_id:
                for each in signals:
                    code = self._releases.get(each.release) or Code()
                    with suppress(*([Misfit] if self._code.converts(self._name, step_id) else [])):
                        own = code.workflows.get(self._name, self._run.definition)["jobs"]
                        read_unread_value(each.value, step_id, own, self._new_steps)
                later = replace(
                    _build_future_run(definition, _NEXT_RELEASE, None), results={step_id: signals}
                )
                yield RunFit(later, self._code, releases)


def _build_future_run(definition: Document, release: str | None, given: PassedInput | None) -> RunData:
    run = RunData(definition, release, None, list(definition["jobs"]))
    return (
        replace(run, input=given.validation.values or given.values, validation=given.validation)
        if given
        else run
    )


def select_child_code(workflow: str, parent: Code, writer: Code | None) -> Code:
    """Return the code that declares a child: its parent's, unless another one has changed its input."""
    given = writer and writer.find_input_type(workflow)
    expected = parent.find_input_type(workflow)
    return writer if writer and given and expected and given.digest != expected.digest else parent


def read_next_input(
    value: object, written: DeclaredType | None, own: DeclaredType, wanted: DeclaredType
) -> dict[str, Any]:
    """Return the input of a chain's next run, given the result of its `repeat` step. Raises `Misfit`."""
    values: dict[str, Any] = Reader().read(
        value, written if written and written.shapes else own, wanted, "input"
    )
    return values


def read_unread_value(
    value: object, step_id: str, own: Mapping[str, Document], new: Mapping[str, Document]
) -> object:
    """Return a value in a chain's queue as the `new` steps receive it, or raise `Misfit`."""
    if new.get(step_id, {}).get("run") != WorkflowTool.RECEIVE:
        raise Misfit(step_id, "has an unread value, but no longer receives any.")
    plain = _as_plain(value)
    written = declare(own.get(step_id, {}).get("config", {}).get("schema"))
    wanted = declare(new[step_id].get("config", {}).get("schema"))
    return Reader().read(plain, written if written.accepts(plain) else None, wanted, step_id)


def _list_elements(value: object) -> list[object]:
    """A large list is not loaded to judge one job, whose own element then replaces the reference."""
    if is_reference(value):
        return [value]
    return value if isinstance(value, list) else []


def _get_read_step(step: Document) -> object:
    return step.get("config", {}).get(_READING_OPTIONS.get(step.get("run", "")))


def _as_plain(value: object) -> object:
    with suppress(ValueError):
        return as_plain_json(value)
    return value


def _read_source(
    source: _Source, declared: DeclaredType | None, wanted: DeclaredType, reader: Reader
) -> dict[str, object]:
    """Return those values of a source that change, by key. Raises `Misfit`.

    A value is restored with the code's type of its source, and then given to the parameter. That was
    `declared` in the run's release, and is `wanted` now.
    """
    takes_failure = any(each.title == "Failure" for each in wanted.shapes)
    is_unchanged = declared is not None and declared.digest == wanted.digest
    if source.may_lack_value and not (wanted.is_optional or takes_failure or is_unchanged):
        raise Misfit(source.path, "may have no result, but its parameter does not take None.")
    if source.is_collected:
        if not (element := wanted.element):
            raise Misfit(source.path, f"is a list of results, but is now read as {wanted}.")
        wanted = element
        declared = declared and declared.element
    is_direct = source.new is not None and covers(wanted, source.new)

    def find_former(written: DeclaredType | None) -> DeclaredType | None:
        """Return the type as which the parameter would have got the value before."""
        is_own = not (written and source.own) or written.digest == source.own.digest
        is_converted = declared and not (written and covers(declared, written))
        return declared if is_own and is_converted else written

    changed = {}
    for key, stored, written in source.values:
        value = reader.read(stored, written, source.new, source.path) if source.new else stored
        if not is_direct:
            value = reader.read(value, find_former(written), wanted, source.path)
        if value != stored:
            changed[key] = value
    if source.is_open:
        if source.coming and source.new:
            check_covers(source.new, source.coming, source.path)
        if not is_direct and (former := find_former(source.coming)) and former.shapes:
            check_covers(wanted, former, source.path)
    return changed
