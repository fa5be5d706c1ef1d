"""The choice of the interpreter that runs an application's code.

Source: uv's documentation, "Project environment path", "Using workspaces" and "Discovery of Python
environments".
"""

import glob
import os
import sys
import tomllib
from pathlib import Path

from pydantic import AliasPath, BaseModel, Field


class _Workspace(BaseModel):
    members: list[str] = []
    exclude: list[str] = []


class _Pyproject(BaseModel):
    project: dict[str, object] | None = None
    workspace: _Workspace | None = Field(default=None, validation_alias=AliasPath("tool", "uv", "workspace"))


def find_python(directory: Path, python: str) -> str | None:
    """Return the interpreter for the application in `directory`, or None for Runlane's own.

    It is the first of these: `python`, the active virtualenv unless that is Runlane's, the environment that
    uv keeps for the project or its workspace, and the nearest `.venv` in or above `directory`. If uv has
    locked the project, that search ends at the project's root.
    """
    # Links are not resolved, because that would leave the virtual environment.
    if python:
        return str(Path(python).absolute()) if "/" in python else python
    directory = Path(os.path.abspath(directory))
    environments = [folder / ".venv" for folder in (directory, *directory.parents)]
    if root := _find_root(directory):
        if os.path.isfile(root / "uv.lock"):  # An environment above a project of uv has other packages.
            environments = [each for each in environments if each.is_relative_to(root)]
        # A folder that has its own environment and is not a project does not belong to the one above it.
        position = 0 if os.path.isfile(directory / "pyproject.toml") else 1
        environments.insert(position, root / (os.environ.get("UV_PROJECT_ENVIRONMENT") or ".venv"))
    environments = [each for each in environments if _is_trusted(each, directory)]
    if (active := os.environ.get("VIRTUAL_ENV")) and not _is_runlanes(Path(active)):
        environments.insert(0, Path(active).absolute())
    found = next((each for each in environments if os.path.exists(each / "bin/python")), None)
    if found is None or (_is_runlanes(found) and found.parent != directory):
        return None
    return str(found / "bin/python")


def _is_runlanes(environment: Path) -> bool:
    return environment.resolve() == Path(sys.prefix).resolve()


def _is_trusted(environment: Path, directory: Path) -> bool:
    """Return False for what another user could have planted above the application, such as `/tmp/.venv`."""
    if environment.is_relative_to(directory):
        return True
    try:
        return environment.lstat().st_uid in (0, os.geteuid(), directory.stat().st_uid)
    except OSError:
        return False


def _find_root(directory: Path) -> Path | None:
    """Return the folder of the uv workspace that `directory` belongs to, or else of its project."""
    folders = [each for each in (directory, *directory.parents) if os.path.isfile(each / "pyproject.toml")]
    for folder in folders:
        pyproject = _read_pyproject(folder)
        if workspace := pyproject.workspace:
            is_member = _matches(folders[0], folder, workspace.members)
            is_excluded = _matches(folders[0], folder, workspace.exclude)
            return folder if is_member and not is_excluded else folders[0]
        if pyproject.project is not None and folder != folders[0]:
            break  # A project inside another project, such as an example, belongs to no workspace above.
    return folders[0] if folders else None


def _matches(project: Path, root: Path, patterns: list[str]) -> bool:
    paths = (path for pattern in patterns for path in glob.iglob(pattern, root_dir=root, recursive=True))
    return any(root / path == project for path in paths)


def _read_pyproject(folder: Path) -> _Pyproject:
    try:
        return _Pyproject.model_validate(tomllib.loads((folder / "pyproject.toml").read_text("utf-8")))
    except OSError, ValueError:  # It may be unrelated to the application, and uv reports its errors.
        return _Pyproject()
