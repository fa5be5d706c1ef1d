"""The import path and project of a task's function, by which producers and workers agree on what runs."""

import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any


def get_import_path(function: Callable[..., Any]) -> str:
    """Return `module.qualified_name`. A script's module has the name under which a worker imports it."""
    module = function.__module__ or ""
    if module in ("__main__", "__mp_main__"):
        module = _find_script_name(module)
    return f"{module}.{function.__qualname__}".lstrip(".")


def identify(function: Callable[..., Any]) -> str:
    """Return `project:import.path`, or only the path if no `pyproject.toml` names the module's project."""
    path, module = get_import_path(function), sys.modules.get(function.__module__)
    if not (file := getattr(module, "__file__", None)):
        return path
    depth = path.removesuffix(function.__qualname__).count(".") + (Path(file).stem == "__init__")
    root = Path(file).absolute().parents[:depth][-1]
    project = read_project_name(root.parent if root.name == "src" else root)
    return f"{project}:{path}" if project else path


def read_project_name(directory: Path) -> str:
    """Return the name in a directory's `pyproject.toml`, or an empty string."""
    try:
        tables = tomllib.loads((directory / "pyproject.toml").read_text(encoding="utf-8"))
        return str(tables.get("project", {}).get("name") or tables["tool"]["poetry"]["name"])
    except (OSError, AttributeError, KeyError, TypeError, ValueError):
        return ""


def _find_script_name(name: str) -> str:
    module = sys.modules.get(name)
    if spec := getattr(module, "__spec__", None):  # python -m
        return str(spec.name)
    if not (file := getattr(module, "__file__", None) or "").endswith(".py"):
        return name
    parts, folder = [Path(file).stem], Path(file).absolute().parent
    while (folder / "__init__.py").exists() and folder.name:
        parts, folder = [folder.name, *parts], folder.parent
    return ".".join(parts)
