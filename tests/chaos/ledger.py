"""The history of chaos runs: one JSON line per finished run, passed or failed."""

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import orjson

from benchmarks.publishing import describe_commit
from tests.support.paths import ROOT

JOBS: Final = Path("benchmarks/chaos-ledger.ndjson")
BUS: Final = Path("benchmarks/bus-ledger.ndjson")


def append(ledger: Path, entry: Mapping[str, object]) -> None:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    line = {"at": now, "commit": describe_commit(ROOT), **entry}
    with ledger.open("ab") as file:
        file.write(orjson.dumps(line) + b"\n")


def summarize(ledger: Path) -> str:
    """Summarize the runs that passed."""
    lines = ledger.read_bytes().splitlines() if ledger.exists() else []
    entries = [entry for line in lines if not (entry := orjson.loads(line))["problems"]]
    injections = sum(entry["injections"] for entry in entries)
    with_containers = sum(entry["injections"] for entry in entries if entry.get("containers"))
    events = sum(entry.get("events", 0) for entry in entries)
    detail = f"{events} events" if events else f"{with_containers} of them with containers in the load"
    return f"{ledger}: {injections} injections survived, {detail}"
