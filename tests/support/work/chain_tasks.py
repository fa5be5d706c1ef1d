"""Tasks that emit events, and so form chains and loops."""

from runlane_sdk import current_context, task
from runlane_sdk.events import ApplicationEmitted, WorkflowStepCompleted, WorkflowTriggerStopped


@task(name="chain.emit")
def emit(name: str) -> None:
    current_context().emit(name, {})


@task(name="chain.follow", on="emitted:follow")
def follow(event: ApplicationEmitted) -> None:
    emit.follow_up(name="enqueue")


@task(name="chain.enqueue", on="emitted:enqueue")
def enqueue(event: ApplicationEmitted) -> None:
    emit.enqueue(name="follow")


@task(name="chain.after_step", on="workflow.step.completed")
def after_step(event: WorkflowStepCompleted) -> None:
    current_context().emit(event.step_id, {})


@task(name="chain.after_stop", on="workflow.trigger.stopped")
def after_stop(event: WorkflowTriggerStopped) -> None:
    current_context().emit("follow", {})
