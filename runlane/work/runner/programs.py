"""Loading of work item handlers: Runlane's built-in ones and those of a user's application."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from runlane.core.errors import Invalid, Unavailable
from runlane.work import registry
from runlane.work.kinds import ProcessLimits
from runlane.work.runner.process import HandlerProcess, Program
from runlane_sdk.handlers import find_handlers


def built_in_program() -> Program:
    """Return the module names of Runlane's built-in handlers, and the kinds of work item that they handle."""
    handlers = find_handlers(registry.BUILT_IN_MODULES).values()
    return Program(None, registry.BUILT_IN_MODULES, kinds=tuple(each.kind for each in handlers))


async def load_application(
    modules: Sequence[str], directory: Path, python: str, limits: ProcessLimits
) -> Program:
    """Find out which kinds of work item an application handles, by importing its modules in a subprocess.

    `python` is the interpreter to use. If it is empty, `directory/.venv/bin/python` is used if it exists, and
    otherwise Runlane's own interpreter.

    Raises:
        Invalid: The modules cannot be loaded (`kind.application`).
    """
    names = tuple(".".join(Path(module).parts).removesuffix(".py") for module in modules)
    program = Program(_find_python(directory, python), names, directory)
    try:
        child = await HandlerProcess.start(program, limits)
    except Unavailable as error:
        interpreter = program.python or "Runlane's own interpreter"
        detail = f"Cannot load {', '.join(modules)} with {interpreter}. {error.detail}"
        if "No module named" in detail:
            detail += (
                "\nCheck --app-dir, and that this interpreter (--python) has the SDK and your dependencies."
            )
        raise Invalid(detail, code="kind.application") from error
    await child.kill()
    return replace(program, kinds=child.ready.kinds)


def _find_python(directory: Path, python: str) -> str | None:
    # Links are not resolved, because that would leave the virtual environment.
    if python:
        return str(Path(python).absolute()) if "/" in python else python
    own = directory.absolute() / ".venv/bin/python"
    return str(own) if own.exists() else None
