"""Each name that the SDK exports explains its parameters and errors where an editor shows them."""

import ast
import inspect
import re
from collections.abc import Callable, Iterator
from dataclasses import is_dataclass
from functools import cached_property
from typing import Any, get_args

import pytest
from pydantic import BaseModel

import runlane_sdk
from runlane_sdk import Task, task
from runlane_sdk.client import EnqueueOptions
from runlane_sdk.tasks import KindOptions
from tests.support.paths import ROOT

MAIN_NAMES = (
    "Client",
    "ItemHandle",
    "RunHandle",
    "Task",
    "Workflow",
    "current_context",
    "current_step",
    "handler",
    "hook",
    "task",
)


def is_explained(name: str, doc: str) -> bool:
    return bool(re.search(rf"`{name}`|^ +\**{name}: \S", doc, re.MULTILINE))


def list_function_gaps(function: Callable[..., Any], doc: str) -> Iterator[str]:
    """Yield the parameters that `doc` does not name, and the errors that the function's own body raises."""
    if not doc:
        yield "docstring"
    for name, parameter in inspect.signature(function).parameters.items():
        if name in ("self", "cls") or is_explained(name, doc):
            continue
        unpacked = get_args(parameter.annotation) if parameter.kind is parameter.VAR_KEYWORD else ()
        options = unpacked[0].__annotations__ if unpacked else [name]
        yield from (each for each in options if not is_explained(each, doc))
    raised = re.findall(r"^ +raise ([A-Z]\w+)[.(]", inspect.getsource(function), re.MULTILINE)
    yield from (each for each in raised if not is_explained(each, doc))


def list_field_gaps(model: Any, doc: str) -> Iterator[str]:
    """Yield the fields that have neither a place in `doc`, nor a docstring or description of their own."""
    source = inspect.getsource(model)
    for name in inspect.get_annotations(model):
        has_own = re.search(rf'^    {name}: .*(description=|\n    """)', source, re.MULTILINE)
        if not (name.startswith("_") or has_own or is_explained(name, doc)):
            yield name


def list_methods(owner: type) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the public methods and properties that the SDK defines, including inherited ones."""
    for name, member in inspect.getmembers_static(owner):
        function = member.func if isinstance(member, cached_property) else getattr(member, "fget", member)
        if name.startswith("_") or not inspect.isroutine(function):
            continue
        if getattr(function, "__module__", "").startswith(("runlane_sdk", owner.__module__)):
            yield name, inspect.unwrap(function)


def list_class_gaps(owner: type) -> Iterator[str]:
    doc = owner.__doc__ or ""
    if not doc or doc.startswith(f"{owner.__name__}("):  # A dataclass invents one.
        yield "docstring"
    if is_dataclass(owner) or issubclass(owner, BaseModel):
        yield from list_field_gaps(owner, doc)
    elif constructor := vars(owner).get("__init__"):
        yield from list_function_gaps(constructor, doc)
    for name, method in list_methods(owner):
        doc = inspect.getdoc(method) or ""
        if blocking := re.match(r"The async form of `(\w+)`", doc):
            doc = inspect.getdoc(getattr(owner, blocking[1])) or ""
        yield from (f"{name}: {gap}" for gap in list_function_gaps(method, doc))


@pytest.mark.parametrize("name", runlane_sdk.__all__)
def test_export_documents_its_parameters_and_errors(name: str) -> None:
    value = getattr(runlane_sdk, name)

    gaps = (
        list_class_gaps(value) if isinstance(value, type) else list_function_gaps(value, value.__doc__ or "")
    )

    assert list(gaps) == []


@pytest.mark.parametrize(("function", "options"), [(task, KindOptions), (Task.using, EnqueueOptions)])
def test_each_option_has_its_own_entry(function: object, options: type) -> None:
    entries = re.findall(r"^    (\w+): ", inspect.getdoc(function) or "", re.MULTILINE)

    assert set(options.__annotations__) <= set(entries)


@pytest.mark.parametrize("name", MAIN_NAMES)
def test_main_export_has_an_example(name: str) -> None:
    example = re.search(r"```python\n(.*?)```", inspect.getdoc(getattr(runlane_sdk, name)) or "", re.DOTALL)

    assert example
    assert ast.parse(example[1]).body


def test_reference_lists_every_export() -> None:
    pages = "".join(page.read_text() for page in ROOT.glob("docs/reference/sdk/*.md"))
    listed = re.findall(r"^::: runlane_sdk\.(\S+)$", pages, re.MULTILINE)

    assert set(runlane_sdk.__all__) - set(listed) == set()


def test_gaps_are_noticed() -> None:
    class Mailer:
        def send(self, to: str, subject: str) -> None:
            """Send a mail with a `subject` to someone."""
            raise ConnectionError(to, subject)

    assert list(list_class_gaps(Mailer)) == ["docstring", "send: to", "send: ConnectionError"]
