"""Finds a function that uses an earlier step's reference as if it were that step's result.

A reference refuses to be tested for truth by itself. It cannot notice `is None`, `==` or a format string.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import CodeType
from typing import Any

from runlane_sdk.runs import StepRef


def list_misused_steps(function: Callable[..., Any]) -> list[StepRef[Any]]:
    """Return the references that a function compares, matches or formats. Calling them is fine."""
    function = inspect.unwrap(function)
    if not (references := _find_references(function)):
        return []
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    except (OSError, TypeError, SyntaxError):  # The source is not available.
        return []
    bound = {node.arg for node in ast.walk(tree) if isinstance(node, ast.arg)}
    bound |= {
        node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    }
    operands = (each for node in ast.walk(tree) for each in _list_read_operands(node))
    names = {each.id for each in operands if isinstance(each, ast.Name)} - bound
    return [references[name] for name in sorted(names & references.keys())]


def _find_references(function: Any) -> dict[str, StepRef[Any]]:
    """Return the references among the global and enclosing variables that a function names."""
    if not isinstance(code := getattr(function, "__code__", None), CodeType):
        return {}
    variables = {name: function.__globals__.get(name) for name in _list_names(code)}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            variables[name] = cell.cell_contents
    return {name: each for name, each in variables.items() if issubclass(type(each), StepRef)}


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)


def _list_read_operands(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.Compare(left=left, ops=[ast.Is() | ast.IsNot()], comparators=[right]):
            is_with_constant = isinstance(left, ast.Constant) or isinstance(right, ast.Constant)
            return [left, right] if is_with_constant else []
        case ast.Compare(left=left, comparators=others):
            return [left, *others]
        case ast.Match(subject=operand) | ast.FormattedValue(value=operand):
            return [operand]
        case ast.Call(func=ast.Name(id="isinstance" | "str"), args=[operand, *_]):
            return [operand]
    return []
