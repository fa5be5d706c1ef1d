"""Reads a function's source for calls that would change a shared process under the other attempts.

`ownership` refuses such a call when it is made, but the attempt must then run again, and may repeat an
effect. A function that is found here never shares a process in the first place.
"""

import ast
import contextlib
import inspect
import os
import random
import signal
import sys
import textwrap
from collections.abc import Callable, Iterator
from types import FunctionType, ModuleType
from typing import Any, Final

from runlane_sdk.runner.leftovers import is_application

_CALLS: Final = {
    "os.chdir": os.chdir,
    "contextlib.chdir": contextlib.chdir,
    "contextlib.redirect_stdout": contextlib.redirect_stdout,
    "contextlib.redirect_stderr": contextlib.redirect_stderr,
    "random.seed": random.seed,
    "signal.alarm": signal.alarm,
    "signal.setitimer": signal.setitimer,
}
_CHANGING_METHODS: Final = frozenset({"update", "pop", "setdefault", "clear"})


def find_process_wide_call(function: Callable[..., Any], modules: list[str]) -> str:
    """Return such a call in a function or in the application's functions that it names, or else ""."""
    calls = _CALLS | {"numpy.random.seed": getattr(sys.modules.get("numpy.random"), "seed", os.chdir)}
    found = [function]
    for each in found:  # The list grows while it is read.
        for value, is_changed in _list_globals(inspect.unwrap(each)):
            if value is os.environ and is_changed:
                return "os.environ"
            if name := next((name for name, call in calls.items() if call is value), ""):
                return name
            is_new_function = isinstance(value, FunctionType) and value not in found
            if is_new_function and is_application(value.__module__, value.__code__.co_filename, modules):
                found.append(value)
    return ""


def _list_globals(function: Callable[..., Any]) -> Iterator[tuple[Any, bool]]:
    """Yield each global object that a function calls or changes as a mapping, and whether it changes it."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    except (OSError, TypeError, SyntaxError):  # The source is not available.
        return
    names = getattr(function, "__globals__", {})
    for node in ast.walk(tree):
        if isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load):
            yield _resolve(node.value, names), True
        elif isinstance(node, ast.Call):
            if isinstance(node.func, ast.Attribute) and node.func.attr in _CHANGING_METHODS:
                yield _resolve(node.func.value, names), True
            for part in (node.func, *node.args):  # An argument may be called in a thread.
                yield _resolve(part, names), False


def _resolve(node: ast.expr, names: dict[str, Any]) -> Any:
    if isinstance(node, ast.Name):
        return names.get(node.id)
    if isinstance(node, ast.Attribute) and type(module := _resolve(node.value, names)) is ModuleType:
        return vars(module).get(node.attr)
    return None
