"""Finds the tasks and workflows that a worker serves, given its `--app` modules.

Source: `docs/guides/workflows/deploy.md`, "Which workflows a worker serves".
"""

import ast
import inspect
import logging
import sys
import traceback
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from runlane_sdk._transport.protocol import WorkflowSpec
from runlane_sdk.errors import InvalidInput
from runlane_sdk.handlers import WorkHandler
from runlane_sdk.tasks import Task

_CALLER_METHODS: Final = frozenset(
    {"start", "astart", "find", "afind", "send", "asend", "backfill"}
    | {"enqueue", "aenqueue", "map", "using", "item", "prepare", "follow_up"}
)
"""With these, an application uses a workflow or a task that may be another application's."""
_CREATED: Final = "__runlane_workflows__"
"""The variable of a module that has, by name, the workflows that were created while it was imported."""


class HandlerGroup(ABC):
    """A `Workflow`, as the process that loads an application sees it."""

    def __init__(self, name: str) -> None:
        self.name = name
        # What a factory creates belongs to the module that called the factory.
        frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
        variables = next((each.f_globals for each in frames if each.f_code.co_name == "<module>"), {})
        variables.setdefault(_CREATED, {})[name] = self
        self.module: str = variables.get("__name__", "")

    @abstractmethod
    def list_handlers(self) -> list[WorkHandler[Any]]:
        """Return the tasks of its steps."""

    @abstractmethod
    def list_descendants(self) -> Sequence["HandlerGroup"]:
        """Return the workflows that it calls, directly or not."""

    @property
    @abstractmethod
    def spec(self) -> WorkflowSpec: ...


def is_importing() -> bool:
    """Return whether the caller runs as part of a module's import."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(frame.f_globals.get("__name__") == "importlib._bootstrap" for frame in frames)


def find_workflows(modules: Iterable[str]) -> tuple[WorkflowSpec, ...]:
    """Return the workflows that a worker with these modules serves.

    Raises:
        InvalidInput: Two have the same name (`kind.duplicate`).
    """
    modules = list(modules)
    served = list_served(modules)
    for each in _list_only_started(modules, _list_candidates(modules)):
        if each not in served and _is_same_project(each.module, *modules):
            _warn_once(f"the workflow {each.name!r}", each.module)
    return tuple(each.spec for each in served)


@cache
def _warn_once(work: str, module: str) -> None:
    logging.getLogger(__name__).warning(
        "This worker does not serve %s, which its application only starts. If no other worker does, add "
        "`--app %s`.",
        work,
        module,
    )


def list_served(modules: Sequence[str]) -> list[HandlerGroup]:
    """Like `find_workflows`, but return the workflows themselves."""
    candidates = _list_candidates(modules)
    foreign = _list_only_started(modules, candidates)
    found: dict[str, HandlerGroup] = {}
    own = [each for each in candidates if each not in foreign]
    # A run's children belong to its release, wherever they are defined.
    for each in (*own, *(child for parent in own for child in parent.list_descendants())):
        if (first := found.setdefault(each.name, each)).spec != each.spec:
            detail = (
                f"Two workflows are named {each.name!r}, in {first.module} and {each.module}. Rename one."
            )
            raise InvalidInput(detail, code="kind.duplicate")
    return list(found.values())


def _list_candidates(modules: Sequence[str]) -> list[HandlerGroup]:
    """Return the workflows in the modules' variables, and those that their project has created elsewhere."""
    named = [each for module in modules for _, each in _list_variables(module, HandlerGroup)]
    taken = {each.name for each in named}
    return named + [
        each
        for module in list(sys.modules)
        for each in _get_variables(module).get(_CREATED, {}).values()
        if each.name not in taken and _is_same_project(module, *modules) and each.spec.definition["jobs"]
    ]


def _list_only_started(modules: Sequence[str], workflows: list[HandlerGroup]) -> list[HandlerGroup]:
    """Return the workflows that the application starts or finds, and of which it defines no part."""
    packages = {_get_package(each) for each in modules}

    def is_own(workflow: HandlerGroup) -> bool:
        authors = [workflow.module, *(step.__module__ for step in workflow.list_handlers())]
        return any(_get_package(each) in packages for each in authors)

    if not (others := [each for each in workflows if not is_own(each)]):
        return []
    tasks = [each for module in modules for _, each in _list_variables(module, WorkHandler)]
    if others == workflows and not any(_get_package(each.__module__) in packages for each in tasks):
        # A module that defines no work is the entry point for the modules beside it.
        others = [each for each in others if not _is_same_project(each.module, *modules)]
    callers = [name for name in list(sys.modules) if others and _get_package(name) in packages]
    started = [workflow for name in callers for workflow in _list_started(name)]
    return [each for each in others if each in started]


def _list_started(module: str) -> list[object]:
    """Return the workflows and tasks that a module's source starts, enqueues or looks up."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except (OSError, TypeError, SyntaxError):
        return []
    started: list[object] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and node.attr in _CALLER_METHODS:
            value: object = sys.modules[module]
            for name in ast.unparse(node.value).split("."):
                value = inspect.getattr_static(value, name, None)
            if issubclass(type(value), HandlerGroup | WorkHandler):
                started.append(value)
    return started


def _get_package(module: str) -> str:
    return module.partition(".")[0]


def _get_variables(module: str) -> dict[str, Any]:
    try:
        return dict(object.__getattribute__(sys.modules[module], "__dict__"))  # A lazy module stays unloaded.
    except (KeyError, AttributeError):
        return {}


def _is_same_project(module: str, *others: str) -> bool:
    """Return whether a module is in the package of one of the others, or in the folder of that package."""
    root = _find_root(module)
    return any(
        _get_package(each) == _get_package(module) or (root is not None and root == _find_root(each))
        for each in others
    )


def _find_root(module: str) -> Path | None:
    """Return the folder from which a module's package was imported, or None for an installed package."""
    if not (file := _get_variables(module).get("__file__")):
        return None
    path = Path(file).absolute()
    root = path.parents[: module.count(".") + (path.stem == "__init__") + 1][-1]
    return None if root.name in ("site-packages", "dist-packages") else root


def _list_variables(module: str, wanted: type) -> Iterator[tuple[str, Any]]:
    """Import a module, and yield the place and the value of each object of a class that it holds."""
    for variable, value in list(vars(import_module(module)).items()):
        for member in () if variable == _CREATED else _list_members(value):
            if issubclass(type(member), wanted):  # isinstance() would evaluate lazy proxies.
                yield f"{module}.{variable}", member


def _list_members(value: Any) -> Iterable[Any]:
    if issubclass(type(value), type):
        return [each.__func__ if type(each) is staticmethod else each for each in vars(value).values()]
    if type(value) is dict:
        return list(value.values())
    return list(value) if type(value) in (list, tuple) else [value]


def _list_imported_tasks(modules: Sequence[str], workflows: Sequence[HandlerGroup]) -> list[tuple[str, Any]]:
    """Return the tasks of the project's other modules, except those that the application only enqueues."""
    packages = {_get_package(each) for each in modules}
    served = {each.module for each in workflows}
    defined = {
        module: [(place, each) for place, each in _list_variables(module, Task) if each.__module__ == module]
        for module in list(sys.modules)
        # A workflow's module goes with the workflow.
        if _is_same_project(module, *modules)
        and _get_variables(module).get("__file__")
        and not _get_variables(module).get(_CREATED)
    }
    others = {module: tasks for module, tasks in defined.items() if tasks and module not in modules}
    # A module that defines no work is the entry point for the modules beside it.
    has_own_work = any(defined.get(each) or each in served for each in modules)
    callers = [
        name for name in list(sys.modules) if others and has_own_work and _get_package(name) in packages
    ]
    enqueued = [(name, task) for name in callers for task in _list_started(name)]
    found = []
    for module, tasks in others.items():
        if any(caller != module and used is task for caller, used in enqueued for _, task in tasks):
            found += [(place, task) for place, task in tasks if _is_triggered(task, module, packages)]
        else:
            found += tasks
    return found


def _is_triggered(task: WorkHandler[Any], module: str, packages: set[str]) -> bool:
    """Return whether a task in a module that the application only enqueues must be served all the same."""
    if not (task.kind.cron or task.kind.on):
        return False
    if _get_package(module) not in packages:
        _warn_once(f"the task {task.kind.name!r}", module)
    return _get_package(module) in packages


def find_handlers(
    modules: Iterable[str], *, may_be_empty: bool = False, follows_imports: bool = False
) -> dict[str, WorkHandler[Any]]:
    """Import `modules` and return their work item handlers, keyed by the name of the kind that they handle.

    A handler is found if it is a module-level variable, or in a module-level list, tuple, dict or class.
    The steps of each served workflow count too, and so do the tasks that its module defines. With
    `follows_imports`, so do the tasks of the other modules that this process has imported from the project.

    Raises:
        InvalidInput: A module has no handler, unless `may_be_empty` (`kind.no_handler`), or a kind has two
            (`kind.duplicate`).
    """
    modules = list(modules)
    workflows = list_served(modules)
    found = [(f"the workflow {each.name}", step) for each in workflows for step in each.list_handlers()]
    imported = _list_imported_tasks(modules, workflows) if follows_imports else []
    for module in modules:
        own = list(_list_variables(module, WorkHandler))
        if not (own or may_be_empty or workflows or imported):
            detail = f"Module {module} has no handlers. Define or import a @task function in it."
            raise InvalidInput(detail, code="kind.no_handler")
        found += own
    for module in sorted({each.module for each in workflows} & sys.modules.keys() - set(modules)):
        found += [
            (place, each) for place, each in _list_variables(module, WorkHandler) if each.__module__ == module
        ]
    handlers: dict[str, WorkHandler[Any]] = {}
    places: dict[str, str] = {}
    for place, member in found:
        name = member.kind.name
        if handlers.setdefault(name, member).run is not member.run:  # `Task.using` makes copies.
            detail = f"Work kind {name} has two handlers, {places[name]} and {place}. Rename one kind."
            raise InvalidInput(detail, code="kind.duplicate")
        places[name] = place
    for _, member in imported:
        handlers.setdefault(member.kind.name, member)
    return handlers
