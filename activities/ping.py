"""The activity with which `runlane doctor` checks that a task queue is being served."""

from temporalio import activity


@activity.defn
async def ping() -> None:
    """Return immediately, which shows the caller that a worker is serving this task queue."""
