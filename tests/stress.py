"""A hunt for races: `make stress` repeats tests in a new order, on a busy machine and with random pauses.

Other arguments go to pytest: `make stress ARGS="--rounds 20 tests/integration/lanes"`.
"""

import argparse
import random
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from xml.etree import ElementTree

import psutil

MAX_PAUSE_S: Final = 0.3


def run_round(seed: int, options: list[str]) -> list[str]:
    """Run the tests once and return the names of those that failed."""
    with TemporaryDirectory() as folder, ExitStack() as stack:
        report = Path(folder, "report.xml")
        for _ in range(psutil.cpu_count() or 1):
            load = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(load.kill)
        command = [sys.executable, "-m", "pytest", "-q", "--durations=1", f"--junitxml={report}"]
        with subprocess.Popen([*command, f"--shuffle={seed}", *options]) as tests:
            rng = random.Random(seed)
            while tests.poll() is None:
                pause_worker(tests.pid, rng)
                time.sleep(rng.uniform(0, 2 * MAX_PAUSE_S))
        if tests.returncode not in (0, 1):
            sys.exit(tests.returncode)
        cases = ElementTree.parse(report).iter("testcase")  # noqa: S314  # pytest wrote the file.
        return [
            f"{case.get('classname')}::{case.get('name')}"
            for case in cases
            if any(child.tag in ("failure", "error") for child in case)
        ]


def pause_worker(pid: int, rng: random.Random) -> None:
    """Stop one of pytest's workers for a moment, while its servers and their timers go on."""
    with suppress(psutil.NoSuchProcess, IndexError):
        worker = rng.choice(psutil.Process(pid).children())
        worker.suspend()
        try:
            time.sleep(rng.uniform(0, MAX_PAUSE_S))
        finally:
            worker.resume()


def main() -> int:
    parser = argparse.ArgumentParser(prog="make stress", description=__doc__, allow_abbrev=False)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="Seed of the first round.")
    arguments, options = parser.parse_known_args()
    failures: Counter[str] = Counter()
    for seed in range(arguments.seed, arguments.seed + arguments.rounds):
        print(f"Round with --seed {seed}", flush=True)
        failures.update(run_round(seed, options))
    for name, count in failures.most_common():
        print(f"Failed in {count} of {arguments.rounds} rounds: {name}")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
