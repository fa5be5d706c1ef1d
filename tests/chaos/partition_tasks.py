"""The application of the network partitions. Its functions write what they do to a ledger outside Runlane."""

import os
import time
from typing import Final

from pydantic import BaseModel

from runlane_sdk import Workflow, task

LEDGER: Final = "PARTITION_LEDGER"
HOST: Final = "PARTITION_HOST"
"""The environment variables with the ledger's path and the worker's name."""
PULSE_S: Final = 0.2


class Job(BaseModel):
    name: str
    seconds: float
    """How long it takes on the host `far`. Anywhere else it takes a second."""


def _record(job: Job, event: str) -> None:
    with open(os.environ[LEDGER], "a") as ledger:
        print(job.name, event, os.environ[HOST], time.time(), file=ledger)


def _work(job: Job) -> None:
    _record(job, "start")
    ends_at = time.monotonic() + (job.seconds if os.environ[HOST] == "far" else 1)
    while time.monotonic() < ends_at:
        _record(job, "pulse")
        time.sleep(PULSE_S)
    _record(job, "effect")


@task(name="partition.plain")
def plain(job: Job) -> None:
    _work(job)


exclusive = Workflow("exclusive", Job)
exclusive.step(_work, step_id="work", concurrency=1)

limited = Workflow("limited", Job, key="name", concurrency=1)
limited_work = limited.step(_work, step_id="work")


@limited.repeat
def stop_after_one(work: None) -> Job | None:
    return None


saga = Workflow("saga", Job)
charge = saga.step(_work, step_id="charge", max_attempts=1)


@saga.undo(charge)
def refund(job: Job, result: None) -> None:
    _record(job, "undo")
