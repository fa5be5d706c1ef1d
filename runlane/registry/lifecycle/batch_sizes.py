"""Pure rules for how many scan jobs go into one batch, and for how long the batch may take."""

import math
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

LARGE_STEP: Final = 5_000
"""Steps with more jobs use the tool's large batch size, favoring throughput over time to first result."""

BATCHES_PER_SLOT: Final = 4
"""The target number of batches per worker slot, so that slots finish at about the same time."""

_TIMEOUT_MARGIN: Final = timedelta(minutes=10)


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """The maximum number of a tool's jobs per batch, for ordinary steps and for steps with many jobs."""

    max_batch: int
    large_max_batch: int

    def max_size(self, step_jobs: int) -> int:
        """Return the maximum batch size for a step with `step_jobs` jobs."""
        return self.large_max_batch if step_jobs > LARGE_STEP else self.max_batch


def min_batch_size(step_jobs: int, live_slots: int, parallelism: int) -> int:
    """Return the smallest useful batch size for a step with `step_jobs` jobs.

    A small step is spread over the worker slots one job at a time. In a larger step, jobs have to share
    batches. A batch runs `parallelism` jobs at once, so one with fewer would not finish sooner, although it
    occupies a slot and has the same fixed cost.
    """
    return parallelism if step_jobs > BATCHES_PER_SLOT * max(1, live_slots) else 1


def batch_size(due: int, live_slots: int, max_size: int, min_size: int = 1) -> int:
    """Return how many jobs to put in each batch, so that the jobs spread evenly over the workers.

    `due` is the number of jobs that are ready to start. `live_slots` is the number of batches that the
    workers can run at once. The aim is `BATCHES_PER_SLOT * live_slots` batches. The size is at least
    `min_size`, but never more than `max_size`.
    """
    even = math.ceil(due / (BATCHES_PER_SLOT * max(1, live_slots)))
    return max(1, min(max(even, min_size), max_size))


def start_to_close(size: int, *, timeout_s: float, parallelism: int) -> timedelta:
    """Return the Temporal start-to-close timeout for a batch of `size` jobs.

    It allows `timeout_s` for each job, with `parallelism` jobs running at a time, plus a margin. The margin
    lets the tool's own timeout expire first, which gives partial output instead of a lost batch.
    """
    rounds = math.ceil(size / max(1, parallelism))
    return timedelta(seconds=rounds * timeout_s) + _TIMEOUT_MARGIN
