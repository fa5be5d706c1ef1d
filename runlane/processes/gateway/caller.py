"""The authenticated caller of a gateway request and the Temporal resources that it may use."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from temporalio.api.enums.v1 import TaskQueueKind
from temporalio.api.taskqueue.v1 import TaskQueue

from runlane.processes.gateway.errors import permission_denied
from runlane.processes.gateway.task_tokens import TaskTokenSigner

_CONTROL_QUEUE: Final = "temporal-sys/worker-commands"
_PLAIN_KINDS: Final = (TaskQueueKind.TASK_QUEUE_KIND_UNSPECIFIED, TaskQueueKind.TASK_QUEUE_KIND_NORMAL)


@dataclass(frozen=True, slots=True)
class GatewayCaller:
    """The scan worker process that made a call to the gateway, and the Temporal resources that it may use.

    The methods raise PERMISSION_DENIED if the worker asks for any other resource.
    """

    signer: TaskTokenSigner
    namespace: str
    queues: Collection[str]

    @property
    def identity(self) -> str:
        """The name under which Temporal sees this worker. It replaces the name that the worker sent."""
        return f"{self.signer.worker_id}/{self.signer.incarnation}"

    def require_namespace(self, requested: str) -> str:
        if requested != self.namespace:
            raise permission_denied(
                f"This worker may not use the Temporal namespace {requested[:100]!r}. Use {self.namespace!r}."
            )
        return self.namespace

    def require_queue(self, requested: TaskQueue) -> TaskQueue:
        """Check that this worker may poll the requested task queue, and return the queue to send to Temporal.

        Raises PERMISSION_DENIED if the queue is not assigned to this worker, or is of a special kind such as
        sticky.
        """
        if requested.kind not in _PLAIN_KINDS or requested.name not in self.queues:
            raise permission_denied(
                f"This worker may not poll task queue {requested.name[:100]!r}. A scan worker may poll only "
                "the queues that the API assigned to it."
            )
        return TaskQueue(name=requested.name, kind=TaskQueueKind.TASK_QUEUE_KIND_NORMAL)

    def control_queue(self, requested: TaskQueue) -> TaskQueue:
        """Return the task queue on which this worker process receives commands, such as cancellations.

        No other process can use this queue. Raises PERMISSION_DENIED unless the kind of `requested` is
        `TASK_QUEUE_KIND_WORKER_COMMANDS`.
        """
        if requested.kind != TaskQueueKind.TASK_QUEUE_KIND_WORKER_COMMANDS:
            raise permission_denied(
                f"This worker may not poll the Nexus task queue {requested.name[:100]!r}. Scan workers may "
                "poll for Nexus tasks only on a queue of kind TASK_QUEUE_KIND_WORKER_COMMANDS."
            )
        return TaskQueue(name=self.control_queue_name(requested.name), kind=requested.kind)

    def control_queue_name(self, requested: str) -> str:
        return (
            f"{_CONTROL_QUEUE}/{self.namespace}/{self.signer.scope_name('control', requested)}"
            if requested
            else ""
        )

    def queue_name(self, requested: str) -> str:
        """Check that the worker may use a task queue, and return the queue name to send to Temporal."""
        if not requested or requested in self.queues:
            return requested
        if requested.startswith(f"{_CONTROL_QUEUE}/"):
            return self.control_queue_name(requested)
        raise permission_denied(
            f"This worker may not use task queue {requested[:100]!r}. A scan worker may use only the queues "
            "that the API assigned to it."
        )
