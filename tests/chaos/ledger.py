"""The ledgers of storms: a line of JSON for each that ran to its end, whatever it found."""

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import orjson

JOBS: Final = Path("benchmarks/chaos-ledger.ndjson")
BUS: Final = Path("benchmarks/bus-ledger.ndjson")


def note(ledger: Path, found: Mapping[str, object]) -> None:
    """Adds a line."""
    line = {"at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), **found}
    with ledger.open("ab") as file:
        file.write(orjson.dumps(line) + b"\n")


def survived(ledger: Path) -> str:
    """What all storms without a fault came to."""
    lines = ledger.read_bytes().splitlines() if ledger.exists() else []
    entries = [entry for line in lines if not (entry := orjson.loads(line))["faults"]]
    blows = sum(entry["blows"] for entry in entries)
    contained = sum(entry["blows"] for entry in entries if entry.get("containers"))
    events = sum(entry.get("events", 0) for entry in entries)
    beside = f"{events} events" if events else f"{contained} of them with containers in the load"
    return f"{ledger}: {blows} blows survived, {beside}"
