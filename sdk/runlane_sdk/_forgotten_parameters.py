"""Finds a function that uses an earlier step's reference as if it were that step's result.

A reference refuses to be tested for truth by itself. It cannot notice `is None`, `==` or a format string.
"""

import ast
import inspect
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, Final

from runlane_sdk.runs import StepRef

_MAX_HELPER_DEPTH: Final = 3


def list_misused_steps(function: Callable[..., Any]) -> list[StepRef[Any]]:
    """Return the references that a function compares, matches or formats. Calling them is fine.

    It follows a reference through a local alias, and into the helper functions to which it is passed.
    """
    found = {each.step_id: each for each in _find_misuses(inspect.unwrap(function), {}, _MAX_HELPER_DEPTH)}
    return [found[step_id] for step_id in sorted(found)]


def _find_misuses(function: Any, passed: Mapping[str, StepRef[Any]], depth: int) -> Iterator[StepRef[Any]]:
    """Yield the misused references. `passed` has the parameters for which a caller gives a reference."""
    variables = _find_variables(function)
    outer = {name: each for name, each in variables.items() if issubclass(type(each), StepRef)}
    if not (outer or passed):
        return
    try:
        nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))))
    except (OSError, TypeError, SyntaxError):  # The source is not available.
        return
    bindings = Counter(node.arg for node in nodes if isinstance(node, ast.arg))
    bindings.update(
        node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    )
    references = {name: each for name, each in outer.items() if not bindings[name]}
    references |= {name: each for name, each in passed.items() if bindings[name] == 1}
    for node in nodes:
        match node:
            case (
                ast.Assign(targets=[ast.Name(id=alias)], value=ast.Name(id=name))
                | ast.AnnAssign(target=ast.Name(id=alias), value=ast.Name(id=name))
            ) if name in references and bindings[alias] == 1:
                references[alias] = references[name]

    def resolve(operand: ast.expr) -> StepRef[Any] | None:
        return references.get(operand.id) if isinstance(operand, ast.Name) else None

    for node in nodes:
        yield from (each for each in map(resolve, _list_read_operands(node)) if each is not None)
        match node:
            case ast.Call(func=ast.Name(id=name), args=args, keywords=keywords) if (
                depth and not bindings[name]
            ):
                if type(helper := variables.get(name)) is FunctionType:
                    given = {each.arg: resolve(each.value) for each in keywords if each.arg}
                    if arguments := _bind_references(helper, [resolve(each) for each in args], given):
                        yield from _find_misuses(inspect.unwrap(helper), arguments, depth - 1)


def _bind_references(
    helper: Callable[..., Any], args: list[StepRef[Any] | None], keywords: Mapping[str, StepRef[Any] | None]
) -> dict[str, StepRef[Any]]:
    """Return the parameters that get a reference, except those whose annotation asks for one."""
    try:
        bound = inspect.signature(helper).bind_partial(*args, **keywords)
    except (TypeError, ValueError):
        return {}
    parameters = bound.signature.parameters
    return {
        name: each
        for name, each in bound.arguments.items()
        if isinstance(each, StepRef) and "Ref" not in str(parameters[name].annotation)
    }


def _find_variables(function: Any) -> dict[str, Any]:
    """Return the values of the global and enclosing variables that a function names."""
    if not isinstance(code := getattr(function, "__code__", None), CodeType):
        return {}
    variables = {name: function.__globals__.get(name) for name in _list_names(code)}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            variables[name] = cell.cell_contents
    return variables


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
