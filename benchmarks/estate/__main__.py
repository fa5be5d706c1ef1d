"""Measures what scanning a company's web sites costs, in a network namespace with only loopback."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks import publishing
from benchmarks.estate.plan import MAX_SITES, MIN_SITES
from benchmarks.estate.rendering import LARGE_FACTOR, describe, list_bounds
from benchmarks.estate.servers import PACKAGES
from benchmarks.estate.trial import Results, run_trial
from benchmarks.scan.estate import find_missing_packages
from benchmarks.scan.hosts import ISOLATE
from benchmarks.scan.scanners import RUNLANE

_PARTS: Final = ("first", "changes", "retest", "slow", "large")
_SITES: Final = 200
_SLOW_S: Final = 10.0


def run_isolated(program: str, site_count: int, slow_s: float = 0, parts: Sequence[str] = ()) -> Results:
    with tempfile.TemporaryDirectory(prefix="estate-") as folder:
        trial = json.dumps([folder, program, site_count, slow_s, parts])
        if subprocess.call([*ISOLATE, sys.executable, "-m", "benchmarks.estate", "--isolated", trial]):
            sys.exit(f"The trial of {site_count:,} sites with {program} failed.")
        results: Results = json.loads(Path(folder, "results.json").read_text())
    print("", *describe(results), "", sep="\n", flush=True)
    return results


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench-estate", description=__doc__)
    parser.add_argument("--only", choices=_PARTS, nargs="+", help="every part begins with the first scan")
    parser.add_argument("--sites", type=int, default=_SITES, help=f"`large` has {LARGE_FACTOR} times as many")
    parser.add_argument("--slow-s", type=float, default=_SLOW_S, help="the response time of slow sites")
    parser.add_argument(
        "--against", type=Path, metavar="PATH", help="a checkout with its own .venv to compare"
    )
    parser.add_argument("--isolated", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.isolated:
        folder, *arguments = options.isolated
        Path(folder, "results.json").write_text(json.dumps(run_trial(Path(folder), *arguments)))
        return 0
    parts, sites = options.only or _PARTS, options.sites
    max_sites = MAX_SITES // LARGE_FACTOR if "large" in parts else MAX_SITES
    if not MIN_SITES <= sites <= max_sites:
        parser.error(f"--sites must be from {MIN_SITES} to {max_sites:,}, not {sites}.")
    if options.slow_s <= 0:
        parser.error(f"--slow-s must be positive, not {options.slow_s}.")
    other = options.against and options.against.resolve() / ".venv/bin/runlane"
    if other and not other.exists():
        parser.error(f"{other} does not exist. Run `make setup` in {options.against}.")
    if os.geteuid() != 0:
        sys.exit("The estate's servers need root. Run this on a disposable Debian 12 machine.")
    if missing := find_missing_packages(PACKAGES):
        sys.exit(f"Install the estate's servers: apt-get install --no-install-recommends {' '.join(missing)}")

    results: Results = {}
    if other:
        against = run_isolated(str(other), sites, parts=["changes"] if "changes" in parts else ())
        results["against"] = against["first"] | {"changes": against.get("changes")}
        results["against"]["commit"] = publishing.describe_commit(options.against)
    results |= run_isolated(RUNLANE, sites, parts=parts)
    if "slow" in parts:
        results["slow"] = run_isolated(RUNLANE, sites, options.slow_s)["first"]
    if "large" in parts:
        results["large"] = run_isolated(RUNLANE, LARGE_FACTOR * sites)["first"]
    is_standard = (sites, options.slow_s) == (_SITES, _SLOW_S)
    publishing.save("estate", results, is_complete=is_standard and not options.only)
    bounds = list(list_bounds(results))
    print(*describe(results), "", *(bound.line() for bound in bounds), sep="\n")
    return int(not all(bound.holds for bound in bounds))


if __name__ == "__main__":
    sys.exit(main())
