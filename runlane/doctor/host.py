"""Checks of the local host: packages, settings, secrets, disk space and executables."""

import importlib
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

from runlane.doctor.results import Check, Level
from runlane.embedded import binaries
from runlane.embedded.errors import StackError
from runlane.settings import Settings, alias_conflicts, unknown_variables
from runlane.tools import Toolset
from runlane.tools.adapters import required_programs
from runlane.workspaces.api_keys import MIN_PEPPER_LENGTH

PACKAGES: Final = ("runlane", "workflows", "activities", "api", "lanes", "migrations")
OPTIONAL_TOOLS: Final = {
    **{
        program.name: f"the {toolset} toolset"
        for toolset in Toolset
        for program in required_programs(toolset)
    },
    "dockerd": "a private container engine for tests",
}
OTHER_NAMES: Final = {
    program.name: program.aliases for toolset in Toolset for program in required_programs(toolset)
}
FREE_BYTES: Final = 1 << 30
VERSION_TIMEOUT_S: Final = 20


def check_program() -> list[Check]:
    """Check Runlane's packages, unknown environment variables and the available executables."""
    return [
        _packages(),
        _variables(),
        *_embedded(),
        *(_tool(name, use) for name, use in OPTIONAL_TOOLS.items()),
    ]


def check_machine(settings: Settings) -> list[Check]:
    """Check the key pepper, free disk space and conflicting setting aliases."""
    pepper = len(settings.key_pepper.get_secret_value())
    strong = pepper >= MIN_PEPPER_LENGTH
    detail = "set" if strong else f"RUNLANE_KEY_PEPPER has {pepper} characters but needs {MIN_PEPPER_LENGTH}."
    state_dir = settings.state_dir.absolute()
    folder = next(path for path in (state_dir, *state_dir.parents) if path.exists())
    free = shutil.disk_usage(folder).free
    level = Level.OK if free > FREE_BYTES else Level.WARN
    return [
        Check("key pepper", Level.OK if strong else Level.FAIL, detail),
        Check("disk space", level, f"{free / (1 << 30):.1f} GiB free at {folder}"),
        *(Check("settings", Level.WARN, said) for said in alias_conflicts(settings)),
    ]


def _packages() -> Check:
    """Check that no other distribution shadows one of Runlane's top-level packages."""
    folders: set[Path] = set()
    for name in PACKAGES:
        try:
            origin = importlib.import_module(name).__file__
        except ImportError as error:
            return Check("packages", Level.FAIL, f"{name}: {error}")
        if origin is None:
            return Check("packages", Level.FAIL, f"{name} is shadowed by a namespace package.")
        folders.add(Path(origin).resolve().parent.parent)
    if len(folders) > 1:
        locations = ", ".join(map(str, sorted(folders)))
        return Check("packages", Level.FAIL, f"Loaded from several locations: {locations}. Use a clean venv.")
    return Check("packages", Level.OK, f"all in {folders.pop()}")


def _variables() -> Check:
    unknown = unknown_variables()
    if unknown:
        return Check("settings", Level.WARN, f"Unknown variables (check the spelling): {', '.join(unknown)}")
    return Check("settings", Level.OK, "All RUNLANE_* variables are recognized.")


def _embedded() -> list[Check]:
    finders: dict[str, Callable[[], list[str]]] = {
        "postgres": lambda: [str(binaries.postgres_bin({}) / "postgres"), "--version"],
        "valkey": lambda: [str(binaries.valkey_server()), "--version"],
        "s3": lambda: [*binaries.object_store_argv(), "--version"],
        "temporal": lambda: [str(binaries.temporal_cli()), "--version"],
    }
    return [_embedded_program(name, find) for name, find in finders.items()]


def _embedded_program(name: str, find: Callable[[], list[str]]) -> Check:
    title = f"embedded {name}"
    try:
        argv = find()
        done = subprocess.run(argv, capture_output=True, text=True, timeout=VERSION_TIMEOUT_S, check=True)
    except StackError as error:
        return Check(title, Level.OK, f"Needed only by `runlane up`. {error.detail}")
    except (OSError, subprocess.SubprocessError) as error:
        return Check(title, Level.FAIL, f"Failed to run: {error}")
    return Check(title, Level.OK, f"{done.stdout.strip().splitlines()[0]} ({argv[0]})")


def _tool(name: str, use: str) -> Check:
    found = next(filter(None, map(shutil.which, (name, *OTHER_NAMES.get(name, ())))), None)
    return Check(f"optional {name}", Level.OK, found or f"Not on PATH. Needed only for {use}.")
