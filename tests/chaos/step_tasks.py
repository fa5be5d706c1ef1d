"""The tasks of chaos runs. Each attempt returns a new token, and commits it with the results that it saw.

The fan-outs are async, and thus share a process.
"""

import asyncio
import time
from datetime import timedelta
from typing import Final
from uuid import uuid4

from runlane_sdk import (
    Host,
    PermanentError,
    Skip,
    Statement,
    TransientError,
    current_context,
    current_step,
    task,
)

SCHEMA: Final = """
CREATE SCHEMA chaos;
CREATE TABLE chaos.commits (run_id text, step_id text, host text, token text, seen jsonb,
                            at timestamptz DEFAULT clock_timestamp());
GRANT USAGE ON SCHEMA chaos TO runlane_worker, runlane_system;
GRANT SELECT ON chaos.commits TO runlane_system;
GRANT SELECT, INSERT ON chaos.commits TO runlane_worker;
"""
"""The table has no key, so that it would show a second commit."""

HOSTS: Final = tuple(f"steps-{number}.test" for number in range(1, 5))
WORK_S: Final = 0.5

_COMMIT: Final = Statement("INSERT INTO chaos.commits VALUES ($1, $2, $3, $4, $5)")


@task(name="chaos.once", max_attempts=20, backoff=timedelta(seconds=1))
def once() -> str:
    return _work(None)


@task(name="chaos.record", max_attempts=20, backoff=timedelta(seconds=1))
def record() -> None:
    step = current_step()
    current_context().commit(_COMMIT, [str(step.run_id), step.step_id, None, None, {}])


@task(name="chaos.undo", max_attempts=20, backoff=timedelta(seconds=1))
def undo(result: str | None) -> str:
    if result is None:
        raise Skip("A task without a result has committed nothing.")
    return _work(None)


@task(name="chaos.per_host", max_attempts=20, backoff=timedelta(seconds=1))
async def per_host(host: Host) -> str:
    return await asyncio.to_thread(_work, host.value)


@task(name="chaos.list_names", max_attempts=20, backoff=timedelta(seconds=1))
def list_names() -> tuple[str, ...]:
    return HOSTS


@task(name="chaos.per_element", max_attempts=20, backoff=timedelta(seconds=1))
async def per_element(name: str) -> str:
    return await asyncio.to_thread(_work, name)


def _work(host: str | None) -> str:
    """Fail if the input names this step, except in a rerun, which has inherited the result of `first`."""
    step, context = current_step(), current_context()
    token = f"{step.run_id} {uuid4()}"
    seen = {
        name: tokens
        for name in ("first", "each", "items", "last")
        if name in step.upstream
        and (tokens := sorted(job.value for job in step.results(name) if job.status == "completed"))
    }
    context.commit(_COMMIT, [str(step.run_id), step.step_id, host, token, seen])
    time.sleep(WORK_S)
    if host == HOSTS[0] and context.item.attempt == 1:
        raise TransientError("The first attempt fails as planned.")
    is_chosen = step.input["fails"] == step.step_id and host in (None, HOSTS[1])
    if is_chosen and seen["first"][0].startswith(str(step.run_id)):
        raise PermanentError("The task fails as planned.")
    return token
