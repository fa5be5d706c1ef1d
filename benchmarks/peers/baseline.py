"""Running today's benchmark on an earlier commit's product, so that both are measured in one run."""

import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.installation import announce
from tests.support.paths import ROOT


def run_at(commit: str, arguments: Sequence[str]) -> None:
    """Print the commit's results. It gets an environment of its own, and records nothing here."""
    announce(f"Measuring {commit}")
    with tempfile.TemporaryDirectory(prefix="runlane-baseline-") as name:
        folder = Path(name)
        archive = ["git", "archive", "--output", str(folder / "source.tar"), commit]
        subprocess.run(archive, cwd=ROOT, check=True)
        shutil.unpack_archive(folder / "source.tar", folder)
        shutil.copytree(ROOT / "benchmarks", folder / "benchmarks", dirs_exist_ok=True)
        (folder / ".tools").symlink_to(ROOT / ".tools")
        subprocess.run(["sh", "dev", "setup"], cwd=folder, check=True)
        command = [str(folder / ".venv/bin/python"), "-m", "benchmarks.peers", *arguments, "--against="]
        subprocess.run(command, cwd=folder, check=True)
    announce("Measuring this checkout")
