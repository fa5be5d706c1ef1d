"""Every workflow patch is registered and has a stored history of both of its code paths."""

import ast
from collections.abc import Collection
from pathlib import Path
from typing import Final

import pytest

from tests.replay.description import describe
from tests.support.histories import STORED, parse_history
from workflows import patches
from workflows.patches import PATCHES

CALLS: Final = {"patched", "deprecate_patch"}


def find_patch_calls(source: str) -> set[tuple[str, object]]:
    """Return (function, patch id) pairs. The id is None if it is not a literal."""
    calls: set[tuple[str, object]] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
            if name in CALLS:
                (argument,) = node.args
                calls.add((name, argument.value if isinstance(argument, ast.Constant) else None))
    return calls


def check_patches(source: str, registered: Collection[object], histories: list[tuple[str, ...]]) -> set[str]:
    """Return the inconsistencies between workflow code, the registry and described histories."""
    calls = find_patch_calls(source)
    used = {patch for _, patch in calls}
    problems = {f"{patch} is not registered" for patch in used if patch not in registered}
    problems |= {f"{patch} is unused" for patch in registered if patch not in used}
    for function, patch in calls:
        if function == "patched" and {f"patch {patch}" in history for history in histories} != {True, False}:
            problems.add(f"{patch} lacks a history")
    return problems


def test_workflow_patches_are_registered_and_covered_by_histories() -> None:
    source = "\n".join(path.read_text() for path in Path(patches.__file__).parent.glob("*.py"))
    histories = [describe(parse_history(text)) for text in STORED.values()]

    assert check_patches(source, PATCHES, histories) == set()


@pytest.mark.parametrize(
    ("source", "registered", "histories", "problems"),
    [
        ('patched("a")', ["a"], [(), ("patch a",)], set()),
        ('patched("a")', [], [(), ("patch a",)], {"a is not registered"}),
        ('patched("a")', ["a"], [()], {"a lacks a history"}),
        ('patched("a")', ["a"], [("patch a",)], {"a lacks a history"}),
        ('deprecate_patch("a")', ["a"], [("patch a",)], set()),
        ("", ["a"], [], {"a is unused"}),
    ],
)
def test_inconsistent_patches_are_detected(
    source: str, registered: list[str], histories: list[tuple[str, ...]], problems: set[str]
) -> None:
    assert check_patches(source, registered, histories) == problems


def test_qualified_and_bare_patch_calls_are_found() -> None:
    source = 'if workflow.patched("a") or not patched("b"):\n    workflow.deprecate_patch(NAME)\n'

    assert find_patch_calls(source) == {("patched", "a"), ("patched", "b"), ("deprecate_patch", None)}
