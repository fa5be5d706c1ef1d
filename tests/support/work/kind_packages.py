"""Helpers that install work kind packages by writing modules next to a `.dist-info` directory."""

import sys
import tomllib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from runlane.work.registry import ENTRY_POINT_GROUP
from tests.support.paths import ROOT

EXAMPLE: Final = ROOT / "examples/kinds"

Install = Callable[..., None]


def package_installer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Yield a function that installs a package from entry points and module sources. Use as a fixture."""
    site = tmp_path / "site"
    site.mkdir()
    monkeypatch.syspath_prepend(str(site))
    yield partial(_write_package, site)
    for name, module in list(sys.modules.items()):
        if str(getattr(module, "__file__", None)).startswith(str(site)):
            del sys.modules[name]


def install_example(install: Install) -> None:
    """Install the example package as its pyproject.toml describes it."""
    document = tomllib.loads((EXAMPLE / "pyproject.toml").read_text())
    points = document["project"]["entry-points"][ENTRY_POINT_GROUP]
    files = document["tool"]["hatch"]["build"]["targets"]["wheel"]["only-include"]
    modules = {name.removesuffix(".py"): (EXAMPLE / name).read_text() for name in files}
    install(document["project"]["name"], points, **modules)


def install_module(folder: Path, module: Path) -> Path:
    """Install one module with a `register` function and return the directory for `PYTHONPATH`."""
    site, name = folder / "site", module.stem
    _write_package(site, name, {name: f"{name}:register"}, **{name: module.read_text()})
    return site


def _write_package(site: Path, name: str, points: dict[str, str], **modules: str) -> None:
    info = site / f"{name.replace('-', '_')}-0.1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 0.1.0\n")
    lines = [f"[{ENTRY_POINT_GROUP}]", *(f"{point} = {value}" for point, value in points.items())]
    (info / "entry_points.txt").write_text("\n".join(lines) + "\n")
    for module, source in modules.items():
        (site / f"{module}.py").write_text(source)
