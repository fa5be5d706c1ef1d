"""The authenticated caller of a gateway request and the Temporal resources that it may use."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from temporalio.api.enums.v1 import TaskQueueKind
from temporalio.api.taskqueue.v1 import TaskQueue

from runlane.gateway.errors import denied
from runlane.gateway.task_tokens import Seal

_CONTROL_QUEUE: Final = "temporal-sys/worker-commands"
_PLAIN_KINDS: Final = (TaskQueueKind.TASK_QUEUE_KIND_UNSPECIFIED, TaskQueueKind.TASK_QUEUE_KIND_NORMAL)


@dataclass(frozen=True, slots=True)
class Caller:
    """One incarnation of a worker. Methods raise PERMISSION_DENIED for resources that it may not use."""

    seal: Seal
    namespace: str
    queues: Collection[str]

    @property
    def identity(self) -> str:
        """The identity recorded in workflow histories, which replaces the self-reported one."""
        return f"{self.seal.worker_id}/{self.seal.incarnation}"

    def own_namespace(self, asked: str) -> str:
        if asked != self.namespace:
            raise denied(f"This worker may not use namespace {asked[:100]!r}.")
        return self.namespace

    def own_queue(self, asked: TaskQueue) -> TaskQueue:
        """Return the activity queue, which must be a normal queue assigned to this worker."""
        if asked.kind not in _PLAIN_KINDS or asked.name not in self.queues:
            raise denied(f"This worker may not poll task queue {asked.name[:100]!r}.")
        return TaskQueue(name=asked.name, kind=TaskQueueKind.TASK_QUEUE_KIND_NORMAL)

    def control_queue(self, asked: TaskQueue) -> TaskQueue:
        """Map the requested command queue to one that only this incarnation can reach."""
        if asked.kind != TaskQueueKind.TASK_QUEUE_KIND_WORKER_COMMANDS:
            raise denied(f"Task queue {asked.name[:100]!r} is not a worker command queue.")
        return TaskQueue(name=self.control_queue_name(asked.name), kind=asked.kind)

    def control_queue_name(self, asked: str) -> str:
        return f"{_CONTROL_QUEUE}/{self.namespace}/{self.seal.name('control', asked)}" if asked else ""

    def queue_name(self, asked: str) -> str:
        """Return the upstream name of one of the worker's activity or command queues."""
        if not asked or asked in self.queues:
            return asked
        if asked.startswith(f"{_CONTROL_QUEUE}/"):
            return self.control_queue_name(asked)
        raise denied(f"This worker may not use task queue {asked[:100]!r}.")
