"""Temporal's production server, which no wheel or conda package contains. It is built once per machine."""

import json
import os
import shutil
import subprocess
from pathlib import Path

VERSION = "v1.32.0"
MODULE = "go.temporal.io/server"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")


def build_temporal() -> Path:
    """Return a folder with the programs `server` and `sql`, and the module's `schema/` and `docker/`.

    The first call needs Go and takes about ten minutes.
    """
    folder = CACHE / f"runlane-temporal-{VERSION}"
    if not all((folder / name).exists() for name in ("server", "sql")):
        _go(folder, "install", f"{MODULE}/cmd/server@{VERSION}", f"{MODULE}/cmd/tools/sql@{VERSION}")
    for name in ("schema", "docker"):
        if not (folder / name).exists():
            source = json.loads(_go(folder, "mod", "download", "-json", f"{MODULE}@{VERSION}"))["Dir"]
            shutil.copytree(Path(source, name), folder / name)
    return folder


def _go(folder: Path, *arguments: str) -> bytes:
    go = shutil.which("go") or shutil.which("/usr/local/go/bin/go")
    if go is None:
        raise FileNotFoundError("Building Temporal's server needs Go. Install it and put it on PATH.")
    env = os.environ | {"CGO_ENABLED": "0", "GOBIN": str(folder)}
    return subprocess.check_output([go, *arguments], env=env)
