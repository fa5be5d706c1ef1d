"""Compiles the steps of a `Workflow` to the entries of a definition, and checks their annotations.

The rules of a definition itself are those of `_engine.definitions`, which validates each added step.
"""

import json
import re
import traceback
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from datetime import datetime
from difflib import get_close_matches
from functools import cache
from inspect import cleandoc, currentframe, formatannotation, signature
from itertools import takewhile
from types import GenericAlias, NoneType
from typing import Any, Final, Literal, NoReturn, TypedDict, TypeVar

from pydantic import (
    BaseModel,
    PydanticSchemaGenerationError,
    PydanticUserError,
    SecretBytes,
    SecretStr,
    ValidationError,
)

from runlane_sdk._engine.arguments import ELEMENT, INPUT, RESULT, RESULT_PARAMETER
from runlane_sdk._engine.definitions.credentials import find_credentials, may_be_credential
from runlane_sdk._engine.definitions.environment import Environment
from runlane_sdk._engine.definitions.model import check_options_size
from runlane_sdk._engine.definitions.parser import MAX_STEP_NAME_CHARS, STEP_ID, parse_definition
from runlane_sdk._engine.input_types import InputType
from runlane_sdk._engine.step_graph import (
    INVENTORY_SUBJECTS,
    TASK_PREFIX,
    Condition,
    WorkflowTool,
    find_upstream,
)
from runlane_sdk._values.annotations import find_element_type, list_alternatives, list_stand_ins, may_fit
from runlane_sdk._values.text import shorten
from runlane_sdk._values.values import ValueType, dump_plain, dump_undeclared
from runlane_sdk.errors import InvalidInput
from runlane_sdk.kinds import is_same_default
from runlane_sdk.models import Finding, Host, Service
from runlane_sdk.outcomes import Failure
from runlane_sdk.runs import ChildRef, ReceiveRef, StepRef
from runlane_sdk.tasks import Task

RefT = TypeVar("RefT", bound=StepRef[Any])

INVENTORY_TYPES: Final[Mapping[str, type[BaseModel]]] = {"host": Host, "service": Service, "finding": Finding}


class Links(TypedDict, total=False):
    """When a step runs. Without any of these, it needs only the steps whose results it takes."""

    needs: Sequence[StepRef[object]]
    """The steps that must complete first."""
    any_of: Sequence[StepRef[object]]
    """Makes it a join: one of these must complete, and the others may be skipped."""
    when: Literal["failure", "always"]
    """Makes it a clean-up step, which runs after a failure of the steps above it, or whatever happened."""


class WaitLinks(Links, total=False):
    """The `Links` of a wait, a receive step or a child, which can also be called off."""

    unless: StepRef[object]
    """When this other step ends, the step is skipped, even if it has started."""


class StepBuilder:
    """Builds one step, given the `definition` and the `steps` that its workflow has so far."""

    def __init__(
        self,
        definition: Mapping[str, Any],
        steps: dict[str, StepRef[Any]],
        input_type: InputType,
        step_id: str,
        links: Mapping[str, Any],
    ) -> None:
        self._definition = definition
        self._steps = steps
        self._input = input_type
        self._step_id = step_id
        if not re.fullmatch(STEP_ID, step_id) or step_id in INVENTORY_SUBJECTS:
            self.refuse("needs another name. Use a to z, digits, _ and -, but not host, service or finding.")
        if step_id in steps:
            self.refuse("is defined twice. Rename one, or pass step_id=.")
        for earlier in steps.values():
            if step_id in earlier.defaulted:
                self.refuse(f"comes after {earlier.step_id!r}, which takes its result. Define it above that.")
        if unknown := links.keys() - WaitLinks.__annotations__.keys():
            self.refuse(f"has no option {min(unknown)}=. See the documentation of `Workflow.step`.")
        if "any_of" in links and links.keys() & {"needs", "when"}:
            self.refuse("has any_of=, which takes no needs= or when=. Remove them.")
        if links.get("when", "always") not in ("failure", "always"):
            self.refuse(f"has when={links['when']!r}. Use 'failure' or 'always'.")
        self._condition = Condition.ANY if "any_of" in links else Condition(links.get("when", "success"))
        needs = links.get("any_of", links.get("needs", ()))
        if not isinstance(needs, list | tuple):
            self.refuse(f"needs {needs!r}. Pass a list of steps.")
        self._needs = [self._require_own(each).step_id for each in needs]
        self._document: dict[str, Any] = {}
        if "unless" in links:
            self._document["unless"] = self._require_own(links["unless"]).step_id
        self._defaulted: list[str] = []
        self._fixed: dict[str, object] = {}

    def refuse(self, problem: str) -> NoReturn:
        raise InvalidInput(f"Step {self._step_id!r} {problem}", code="workflow.invalid")

    def finish(
        self,
        ref_type: Callable[..., RefT],
        result_type: Any,
        task: Task[..., Any] | None = None,
        **document: object,
    ) -> RefT:
        """Add the step to its workflow."""
        document |= self._document
        if self._needs and self._condition is not Condition.UNDO:
            document["needs"] = list(dict.fromkeys(self._needs))
        if self._condition not in (Condition.SUCCESS, Condition.UNDO):
            document["if"] = self._condition.value
        document = {key: each for key, each in document.items() if each}
        self._validate(document)
        step = ref_type(
            self._definition["name"],
            self._step_id,
            result_type,
            document,
            task,
            tuple(self._defaulted),
            deepcopy(self._fixed),
        )
        self._steps[self._step_id] = step
        return step

    def _validate(self, document: Mapping[str, object]) -> None:
        """Refuse the step if a server would refuse the workflow with it."""
        jobs = {**self._definition["jobs"], self._step_id: document}
        try:
            parsed = parse_definition({**self._definition, "jobs": jobs}, Environment(trusts_schemas=True))
            check_options_size(parsed.steps)
        except InvalidInput as error:
            detail = f"Workflow {self._definition['name']!r} is not valid with the step {self._step_id!r}."
            raise InvalidInput(detail, code="workflow.invalid", fields=error.fields) from None

    def finish_task(
        self, task: Task[..., Any], offered: Mapping[str, tuple[str, Any]], **document: Any
    ) -> StepRef[Any]:
        """Find a source for each parameter, and add the step. `offered` has sources and types by name."""
        if task.return_type in (SecretStr, SecretBytes):
            self.refuse("returns a secret, which would arrive masked. Look it up in the step that uses it.")
        self._fixed = dict(document["config"])
        config = {name: dump_option(each) for name, each in self._fixed.items()}
        if not task.takes_any_keyword and (unknown := config.keys() - task.parameters.keys()):
            self.refuse(f"has no parameter {min(unknown)!r}. Remove it from config=.")
        try:
            wrong = _find_wrong_arguments(task, config)
        except PydanticSchemaGenerationError as error:
            named = re.search(r"schema for (.+?)\. Set", error.message)
            self.refuse(
                f"takes {named[1] if named else 'a type'}, which is not plain data. "
                "Annotate the parameter with the model, dataclass or built-in type that it gets."
            )
        for name, problem in wrong.items():
            self.refuse(f"has {config[name]!r:.80} for {name!r}. {problem}. Correct it in config=.")
        arguments = {}
        for name, annotation in task.parameters.items():
            if name in config:
                continue
            if found := offered.get(name) or self._find_source(task, name):
                arguments[name], given = found
                self.require_fit(f"takes {name!r} as", given, annotation)
            else:
                self._defaulted.append(name)
                self._keep_default(task, name)
        document["config"] = {name: dump_option(each) for name, each in self._fixed.items()}
        is_fan_out = "for_each" in self._document
        result_type = GenericAlias(list, task.return_type) if is_fan_out else task.return_type
        run = f"{TASK_PREFIX}{task.kind.name}"
        document["name"] = _summarize_docstring(task)
        return self.finish(
            StepRef, result_type, task, run=run, signature=task.signature, arguments=arguments, **document
        )

    def _keep_default(self, task: Task[..., Any], name: str) -> None:
        """Put a default in the definition, so that open runs keep it. A credential stays in the worker."""
        default = find_default(task, name)
        if not any(find_credentials(dump_option(default), name, may_be_credential)):
            self._fixed |= default

    def require_fit(self, use: str, given: Any, wanted: Any) -> None:
        if not may_fit(given, wanted):
            self.refuse(
                f"{use} {formatannotation(wanted)}, but gets {formatannotation(given)}. "
                "Correct one annotation."
            )

    def fan_out(self, source: object, task: Task[..., Any]) -> dict[str, tuple[str, Any]]:
        """Make it a fan-out, and return what that offers to its task."""
        if not task.parameters:
            self.refuse("is a fan-out. Give it a first parameter, which gets the element.")
        return {next(iter(task.parameters)): (ELEMENT, self.run_for_each(source))}

    def run_for_each(self, source: object) -> Any:
        """Make it a fan-out, and return the type of its elements."""
        if isinstance(source, type) and source in INVENTORY_TYPES.values():
            self._document["for_each"] = source.__name__.lower()
            return source
        if isinstance(source, str):
            self._document["for_each"], field_type = self.read_input(source)
            if (element_type := find_element_type(field_type)) is None:
                self.refuse(f"runs for each element of the input {source!r}. Annotate that field as a list.")
            return element_type
        step = self._require_own(source)
        element_type = find_element_type(step.result_type)
        if element_type is None or not (step.task or isinstance(step, ChildRef)):
            self.refuse(
                f"runs for each element of {step.step_id!r}. Make that a function that returns a list."
            )
        if self._condition is Condition.ANY:
            self.refuse("is both a fan-out and a join. Join the branches in the step that returns its list.")
        self._document["for_each"] = step.step_id
        self._needs.append(step.step_id)
        return element_type

    def undo(self, target: object, task: Task[..., Any]) -> dict[str, tuple[str, Any]]:
        """Make it an undo, and return what the undone step offers to its task."""
        step = self._require_own(target)
        has_undo = any(each.document.get("undoes") == step.step_id for each in self._steps.values())
        if has_undo or not (step.task or isinstance(step, ReceiveRef | ChildRef)):
            self.refuse(
                f"cannot undo {step.step_id!r}. Pass a function, child or receive step without an undo."
            )
        if self._needs or self._condition is not Condition.SUCCESS:
            self.refuse("is an undo, which takes no needs=, any_of= or when=. Remove it.")
        self._condition = Condition.UNDO
        self._needs = [step.step_id]
        self._document["undoes"] = step.step_id
        if isinstance(step, ReceiveRef):
            return {RESULT_PARAMETER: (RESULT, step.result_type)}
        if NoneType in list_alternatives(task.parameters.get(RESULT_PARAMETER, Any)):
            self._document["handles_unknown"] = True
        elif "for_each" in step.document:
            self._document["for_each"] = step.step_id
        if not step.task:
            return _offer_child(step, task)
        sources = step.document.get("arguments", {})
        offered = {name: (source, step.task.parameters[name]) for name, source in sources.items()}
        return offered | {RESULT_PARAMETER: (RESULT, step.task.return_type)}

    def read_step(self, source: object, wanted: Any) -> tuple[str, Any]:
        """Make the step follow another whose result it takes, and return that one's name and type."""
        step = self._require_own(source)
        if step.step_id not in self._list_upstream():
            if self._condition in (Condition.ANY, Condition.UNDO):
                remedy = "Add it to any_of=." if self._condition is Condition.ANY else "Remove that."
                self.refuse(f"takes the result of {step.step_id!r}, which is not above it. {remedy}")
            self._needs.append(step.step_id)
        is_certain = step.step_id in self._list_completed()
        takes_failure = Failure in list_stand_ins(wanted, is_fan_out=False)
        may_lack_result = not is_certain or ("tolerance" in step.document and not takes_failure)
        if may_lack_result and "for_each" not in step.document and not may_fit(None, wanted):
            remedy = "Add `| None` or `| Failure`" if is_certain else "Add `| None`"
            self.refuse(f"can run although {step.step_id!r} has no result. {remedy} to that parameter.")
        if not list_stand_ins(wanted, is_fan_out=True):
            self._warn_of_shift(step)
        return step.step_id, step.result_type

    def read_time(self, until: object) -> str:
        """Return the source of a time, which is a step or the name of one of the input's fields."""
        source, given = self.read_input(until) if isinstance(until, str) else self.read_step(until, datetime)
        self.require_fit("waits until a", given, datetime)
        return source

    def read_input(self, name: str) -> tuple[str, Any]:
        """Return the source and the type of one of the input's fields."""
        if not (found := self._input.fields.get(name)):
            self.refuse(f"reads the input {name!r}. Use one of: {', '.join(self._input.fields)}.")
        return f"{INPUT}.{found.alias or name}", found.annotation

    def _find_source(self, task: Task[..., Any], name: str) -> tuple[str, Any] | None:
        if name in self._steps:
            return self.read_step(self._steps[name], task.parameters[name])
        if self._input.annotation in list_alternatives(task.parameters[name]):
            return INPUT, self._input.annotation
        if name in self._input.fields:
            return self.read_input(name)
        if name not in task.kind.payload_schema.get("required", ()):
            return None
        known = [*self._steps, *self._input.fields]
        guess = "".join(f" Did you mean {each!r}?" for each in get_close_matches(name, known, 1))
        return self.refuse(
            f"has the parameter {name!r}, which nothing fills.{guess} Name it after an earlier step or a "
            f"field of the input ({', '.join(known) or 'there is none'}), annotate it with the input's type, "
            "or set it in config=."
        )

    def _require_own(self, step: object) -> StepRef[Any]:
        if not isinstance(step, StepRef) or self._steps.get(step.step_id) is not step:
            self.refuse(f"refers to {step!r:.80}. Pass an earlier step of the same workflow.")
        return step

    def _list_upstream(self) -> set[str]:
        needs = {step_id: step.document.get("needs", ()) for step_id, step in self._steps.items()}
        return find_upstream(needs | {self._step_id: self._needs}, self._step_id)

    def _list_completed(self) -> set[str]:
        links = {"if": self._condition.value, "needs": self._needs}
        return list_completed(self._definition["jobs"], links | self._document)

    def _warn_of_shift(self, step: StepRef[object]) -> None:
        """Warn if a tolerated failure would move the later results of a fan-out to other places."""
        source: StepRef[object] | None = step
        while source is not None and "for_each" in source.document:
            if "tolerance" in source.document:
                frames = [frame for frame, _ in traceback.walk_stack(currentframe())]
                own = takewhile(lambda frame: frame.f_globals.get("__package__") == __package__, frames)
                warnings.warn(
                    f"Step {self._step_id!r} gets no entry in {step.step_id!r} for a job that failed, so the "
                    "list may not line up with its elements. Annotate it as list[T | None] to keep places.",
                    stacklevel=len(list(own)) + 1,
                )
                return
            source = self._steps.get(source.document["for_each"])


def _offer_child(step: Any, undo: Task[..., Any]) -> dict[str, tuple[str, Any]]:
    """Offer the undo of a `ChildRef` the job's result, and the child's input by its annotation."""
    offered = {RESULT_PARAMETER: (RESULT, None if step.result is None else step.result.result_type)}
    source = ELEMENT if "for_each" in step.document else step.document["config"].get("input")
    for name, annotation in undo.parameters.items():
        if source and annotation is step.child.input_type:
            offered.setdefault(name, (source, annotation))
    return offered


def list_completed(jobs: Mapping[str, Mapping[str, Any]], step: Mapping[str, Any]) -> set[str]:
    """Return the steps among a definition's `jobs` that have certainly completed when `step` starts."""

    @cache
    def list_through(step_id: str) -> frozenset[str]:
        return frozenset({step_id, *list_before(jobs[step_id])})

    def list_before(document: Mapping[str, Any]) -> set[str]:
        if undone := document.get("undoes"):
            if jobs[undone]["run"] == WorkflowTool.RECEIVE:  # Its value can come before any step has run.
                return {undone}
            return list_before(jobs[undone]) if document.get("handles_unknown") else set(list_through(undone))
        branches = [set(list_through(need)) for need in document.get("needs", ())]
        if document.get("if") in (Condition.FAILURE, Condition.ALWAYS) or not branches:
            return set()
        return set.intersection(*branches) if document.get("if") == Condition.ANY else set.union(*branches)

    return list_before(step)


def _find_wrong_arguments(task: Task[..., Any], values: Mapping[str, object]) -> dict[str, str]:
    """Validate some of a task's arguments, given as JSON values, and return the problems by parameter."""
    try:
        task.kind.payload.model_validate_json(json.dumps(values))
    except ValidationError as error:
        return {str(each["loc"][0]): each["msg"] for each in error.errors() if each["loc"][0] in values}
    return {}


def dump_option(value: object) -> Any:
    """Return the JSON of a fixed argument. They may lose something, since a worker has the original."""
    try:
        return dump_undeclared(value, "config")
    except InvalidInput:
        return dump_plain(value, "config")


def find_default(task: Task[..., Any], name: str) -> dict[str, Any]:
    """Return a parameter's default under its name, or nothing if JSON cannot carry it, as for a sentinel."""
    default = signature(task).parameters[name].default
    with suppress(InvalidInput, ValueError, PydanticUserError):
        plain = dump_option(default)
        restored = ValueType(task.parameters[name]).restore(plain)
        if is_same_default(default, restored) and not _find_wrong_arguments(task, {name: plain}):
            return {name: default}
    return {}


def _summarize_docstring(task: Task[..., Any]) -> str:
    """Return the first paragraph of a function's docstring as one line, which becomes its step's `name`."""
    paragraph = cleandoc(vars(task)["__wrapped__"].__doc__ or "").partition("\n\n")[0]
    line = "".join(filter(str.isprintable, " ".join(paragraph.split())))
    return shorten(line, MAX_STEP_NAME_CHARS)
