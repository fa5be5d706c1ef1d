"""Fake third-party scanners that run until they are killed."""

import os
from pathlib import Path
from typing import Final

TOOLSETS: Final = "httpx=4,nmap=4"

_NAMES: Final = ("subfinder", "dnsx", "httpx", "nuclei")

_BATCH_SCRIPT: Final = """#!/bin/sh
case " $* " in *" -version "*) echo "[INF] Current Version: v9.8.7" >&2; exit 0;; esac
while sleep 2; do :; done
"""

_NMAP_SCRIPT: Final = """#!/bin/sh
case " $* " in *" --version "*) echo "Nmap version 9.8.7"; exit 0;; esac
echo "<nmaprun>"
while sleep 2; do echo; done
"""


def write_programs(folder: Path) -> str:
    """Write the programs to a new directory and return a PATH that starts with it."""
    folder.mkdir()
    for name in (*_NAMES, "nmap"):
        path = folder / name
        path.write_text(_NMAP_SCRIPT if name == "nmap" else _BATCH_SCRIPT)
        path.chmod(0o755)
    return f"{folder}{os.pathsep}{os.environ['PATH']}"
