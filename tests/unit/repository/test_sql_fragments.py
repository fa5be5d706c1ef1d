"""In the engine, a statement has at most one level of fragments, so a fragment is plain SQL.

A fragment is a constant or function with SQL text that an f-string interpolates. A function that builds a
whole statement is not a fragment, and neither is an alias such as `_IS_PENDING = job_allows_sql(...)`.
"""

import ast
import importlib
import inspect
import re
from collections.abc import Iterator
from functools import cache
from types import ModuleType
from typing import NamedTuple

from tests.support.paths import ROOT

ENGINE = ("runlane/registry", "runlane/work")

# These count as SQL itself: planner hints, the conditions of partial indexes, and compiled SQLAlchemy Core.
VOCABULARY = {"AS_LOOKUP", "lookup_sql", "LIVE_JOB", "runnable_sql", "running_sql", "to_fragment"}

# Rules that any fragment may use. A second copy of one would have to be kept in step with the first.
SHARED_RULES = {
    "db.parking._OWN": "which parked units a credential may see",
    "core.state_machine.source_statuses_sql": "the statuses that a state machine allows",
    "db.tables.work.ITEM_VERSION": "must match the index work_items_unseen",
    "inventory.trigger_queue.event_types_sql": "the two forms of a trigger",
    "registry.lifecycle.guards.is_rerun": "whether a job still counts",
    "work.states.is_snoozed_sql": "whether a claim continues an attempt",
    "work.worker_scopes.serves_sql": "which workspaces a worker serves",
}

# Fragments that may contain fragments, by reason. Each has several users, which would all repeat its rule.
EXCEPTIONS = {
    "combines rules that are also used separately": {
        "db.containment.run_assets_sql",
        "db.containment.run_ranges_sql",
        "registry.automation.event_runs._IS_DUE",
        "registry.inspection.step_details._MATCHES",
        "registry.inspection.step_details._VALUE",
        "registry.inspection.waits._IS_IDLE_SCAN",
        "registry.jobs.admission._STEP_COLUMNS",
        "registry.jobs.slow_steps._NEEDS_WATCH",
        "registry.jobs.task_jobs.CAN_ENQUEUE",
        "registry.lifecycle.blocked_reasons.is_only_paused_sql",
        "registry.scan_jobs.dispatch._ELIGIBLE",
        "registry.scan_jobs.subjects._OPEN_SERVICES",
        "registry.scan_jobs.subjects._TARGET_OF_ASSET",
        "registry.scan_jobs.web_context._IS_KNOWN",
        "work.applications.replaces_sql",
        "work.lines.find_blocker_sql",
        "work.release_tasks.is_left_alone_sql",
    },
    "decides which jobs a policy covers": {
        "registry.policies.coverage.covers_sql",
        "registry.policies.exclusions.covers_sql",
        "registry.policies.exclusions.is_excluded_sql",
        "registry.policies.pauses.is_paused_sql",
        "registry.policies.rate_limits.covers_sql",
        "registry.policies.rate_limits.keys_sql",
    },
    "is a whole query that other statements extend": {
        "registry.automation.held_events.HELD_EVENTS",
        "registry.fleet.routing._STRANDED",
        "registry.jobs.undo_jobs._EFFECTS",
        "work.changes.UNSEEN_ITEMS",
        "work.claims._rank_sql",
        "work.lines.HEADS",
    },
}


class _Definition(NamedTuple):
    module: ModuleType
    name: str
    node: ast.AST

    @property
    def path(self) -> str:
        return f"{self.module.__name__.removeprefix('runlane.')}.{self.name}"


@cache
def _parse(module: ModuleType) -> ast.Module:
    return ast.parse(inspect.getsource(module))


@cache
def _find_definition(module: ModuleType, name: str) -> _Definition | None:
    for node in _parse(module).body:
        match node:
            case ast.FunctionDef() if node.name == name:
                return _Definition(module, name, node)
            case ast.AnnAssign(target=ast.Name(target)) | ast.Assign(targets=[ast.Name(target)]):
                if target == name:
                    return _Definition(module, name, node)
            case ast.ImportFrom(module=str(source)) if source.startswith("runlane."):
                for alias in node.names:
                    if (alias.asname or alias.name) == name:
                        return _find_definition(importlib.import_module(source), alias.name)
    return None


def _is_sql(name: str, value: object) -> bool:
    if name in VOCABULARY:
        return False
    if inspect.isfunction(value):
        has_sql = name.endswith("_sql") or "SELECT" in str(value.__code__.co_consts)
        return has_sql and value.__annotations__.get("return") is str
    # One word, a list of quoted words or a sentence is a value.
    return type(value) is str and not re.fullmatch(r"\S*|('[^']*',? ?)+|.*[a-z]\.", value)


def _find_fragments(module: ModuleType, tree: ast.AST) -> Iterator[_Definition]:
    """Yield the fragments that `tree` names. An alias yields the fragments that it stands for."""
    for node in ast.walk(tree):
        match node:
            case ast.Name(name, ast.Load()):
                owner = module
            case ast.Attribute(ast.Name(prefix), name) if inspect.ismodule(vars(module).get(prefix)):
                owner = vars(module)[prefix]
            case _:
                continue
        if _is_sql(name, vars(owner).get(name)) and (found := _find_definition(owner, name)):
            if _is_alias(found):
                yield from _find_fragments(found.module, found.node)
            else:
                yield found


def _is_alias(definition: _Definition) -> bool:
    match definition.node:
        case ast.FunctionDef(body=[ast.Expr(), ast.Return(ast.Call())]):
            return True
        case ast.AnnAssign(value=ast.Call()) | ast.Assign(value=ast.Call()):
            return True
    return False


def _find_used_fragments(module: ModuleType) -> Iterator[_Definition]:
    """Yield the fragments that a module interpolates, or passes to the builder of a statement."""
    for node in ast.walk(_parse(module)):
        if isinstance(node, ast.FormattedValue):
            yield from _find_fragments(module, node)
        elif isinstance(node, ast.Call) and re.fullmatch(r"_\w+_sql", ast.unparse(node.func)):
            for argument in [*node.args, *node.keywords]:
                yield from _find_fragments(module, argument)


@cache
def _map_inner_fragments() -> dict[str, set[str]]:
    """Map each fragment that the engine uses, directly or not, to the fragments that it contains."""
    pending: list[_Definition] = []
    for folder in ENGINE:
        for path in (ROOT / folder).rglob("*.py"):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            pending += _find_used_fragments(importlib.import_module(name))
    contents: dict[str, set[str]] = {}
    while pending:
        fragment = pending.pop()
        if fragment.path not in contents:
            inner = list(_find_fragments(fragment.module, fragment.node))
            contents[fragment.path] = {found.path for found in inner}
            pending += inner
    return contents


def test_only_the_exceptions_contain_fragments() -> None:
    nesting = {path for path, inner in _map_inner_fragments().items() if inner - SHARED_RULES.keys()}
    assert nesting == set().union(*EXCEPTIONS.values())


def test_each_shared_rule_is_plain_sql_that_a_fragment_uses() -> None:
    contents = _map_inner_fragments()
    assert SHARED_RULES.keys() <= set().union(*contents.values())
    assert [path for path in SHARED_RULES if contents[path]] == []
