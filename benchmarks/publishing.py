"""Recorded results, and the parts of the documentation that are generated from them."""

import json
import os
import platform as host
import re
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import psutil

from tests.support.paths import ROOT

README: Final = ROOT / "benchmarks" / "README.md"
RECORDED: Final = ROOT / "benchmarks" / "results"
LATEST: Final = Path("bench-results.json")
"""The results of the latest benchmark, whether or not it was complete. Git ignores this file."""
_OUTPUTS: Final = ("benchmarks/results", "*README.md", "docs")
"""The tracked paths that benchmarks and chaos runs write to."""

Document = Mapping[str, Any]


def describe_commit(repository: Path) -> str:
    """Return the current commit, with `-dirty` if code differs from it, or `unknown` without Git."""

    def git(*arguments: str) -> str:
        command = ["git", *arguments]
        return subprocess.run(command, cwd=repository, capture_output=True, text=True, check=True).stdout

    try:
        changed = git("diff", "--name-only", "HEAD", "--", *(f":!{path}" for path in _OUTPUTS))
        return git("rev-parse", "--short", "HEAD").strip() + ("-dirty" if changed else "")
    except FileNotFoundError, subprocess.CalledProcessError:
        return "unknown"


def _describe_machine() -> str:
    [processor, *_] = re.findall(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text()) or [
        host.machine()
    ]
    return f"{processor}, {psutil.virtual_memory().total / 2**30:.0f} GiB"


def save(name: str, results: Document, *, is_complete: bool) -> None:
    """Write results with their origin. Those of a complete benchmark replace the recorded ones."""
    origin = {
        "date": datetime.now(UTC).date().isoformat(),
        "commit": describe_commit(ROOT),
        "cores": os.cpu_count(),
        "machine": _describe_machine(),
        "python": host.python_version(),
    }
    for path in [LATEST, RECORDED / f"{name}.json"] if is_complete else [LATEST]:
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps({"origin": origin, **results}, indent=1, ensure_ascii=False) + "\n")
        print(f"Wrote {path}")


def load(name: str) -> Document | None:
    """Return the recorded results of a benchmark, if there are any."""
    path = RECORDED / f"{name}.json"
    return json.loads(path.read_text()) if path.exists() else None


def describe_origin(document: Document) -> str:
    return (
        "Measured on {date} at commit `{commit}`, on {cores} cores ({machine}) with Python {python}.".format(
            **document["origin"]
        )
    )


def markdown_table(header: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    first, *others = (list(row) for row in (header, *rows))
    lines = [f"| {' | '.join(row)} |" for row in (first, *others)]
    return "\n".join([lines[0], "|-" * len(first) + "|", *lines[1:]])


@dataclass(frozen=True, slots=True)
class Section:
    """The text of a page between `<!-- generated: NAME -->` and `<!-- end -->`."""

    page: Path
    name: str

    def replace(self, page_text: str, content: str) -> str:
        pattern = re.compile(rf"(<!-- generated: {self.name} -->\n).*?(<!-- end -->)", re.DOTALL)
        text, found = pattern.subn(lambda match: f"{match[1]}\n{content}\n\n{match[2]}", page_text)
        if found != 1:
            raise ValueError(f"{self.page} needs exactly one generated section named {self.name!r}.")
        return text
