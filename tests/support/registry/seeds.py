"""The seeds of random cases."""

import os


def list_seeds(variable: str, default: int) -> range:
    """Return as many seeds as an environment variable says. They begin at `FIRST_SEED`, or at 0."""
    first = int(os.environ.get("FIRST_SEED", "0"))
    return range(first, first + int(os.environ.get(variable, default)))


def split_seeds(seeds: range, size: int) -> list[range]:
    """Return batches of seeds. With one test for each, pytest-xdist can spread them over its workers."""
    return [seeds[start : start + size] for start in range(0, len(seeds), size)]


def name_batch(seeds: range) -> str:
    return f"{seeds[0]}-{seeds[-1]}"
