"""Temporal's production server and httpx, which no package contains. They are built once per machine."""

import json
import os
import shutil
import subprocess
from pathlib import Path

VERSION = "v1.32.0"
UI_VERSION = "v2.54.1"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")


def build_temporal() -> Path:
    """Return a folder with the programs `server` and `sql`, and the module's `schema/` and `docker/`.

    The first call needs Go and takes about ten minutes.
    """
    programs = ["cmd/server", "cmd/tools/sql"]
    return _build("temporal", "go.temporal.io/server", VERSION, programs, ["schema", "docker"])


def build_temporal_ui() -> Path:
    """Return a folder with the Web UI's program `server` and its `config/`."""
    return _build("temporal-ui", "github.com/temporalio/ui-server/v2", UI_VERSION, ["cmd/server"], ["config"])


def build_httpx(version: str) -> Path:
    """Return a folder with ProjectDiscovery's `httpx`. `make test-servers` builds into the same folder."""
    return _build("httpx", "github.com/projectdiscovery/httpx", version, ["cmd/httpx"], [])


def _build(name: str, module: str, version: str, programs: list[str], sources: list[str]) -> Path:
    folder = CACHE / f"runlane-{name}-{version}"
    if not all((folder / Path(program).name).exists() for program in programs):
        _go(folder, "install", *(f"{module}/{program}@{version}" for program in programs))
    for source in sources:
        if not (folder / source).exists():
            root = json.loads(_go(folder, "mod", "download", "-json", f"{module}@{version}"))["Dir"]
            shutil.copytree(Path(root, source), folder / source)
    return folder


def _go(folder: Path, *arguments: str) -> bytes:
    go = shutil.which("go") or shutil.which("/usr/local/go/bin/go")
    if go is None:
        raise FileNotFoundError(
            "Building Temporal's server or httpx needs Go. Install it and put it on PATH."
        )
    env = os.environ | {"CGO_ENABLED": "0", "GOBIN": str(folder)}
    return subprocess.check_output([go, *arguments], env=env)
