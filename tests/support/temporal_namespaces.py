"""Temporal namespaces that keep one test's workflows, schedules and pending tasks from the next test."""

from uuid import uuid4

from google.protobuf.duration_pb2 import Duration
from temporalio.api.workflowservice.v1 import ListWorkflowExecutionsRequest, RegisterNamespaceRequest
from temporalio.client import Client

from runlane.local.embedded.temporal import add_search_attributes


class TemporalNamespaces:
    """Provides namespaces without workflows. An unused one is reused, because each costs the server 2 MB."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._name = self._next = ""

    async def acquire(self) -> str:
        if not self._name or await self._is_used():
            # The server takes seconds to start a namespace's scheduler, so one is registered ahead.
            self._name, self._next = self._next or await self._register(), await self._register()
        return self._name

    async def _register(self) -> str:
        name, retention = f"test-{uuid4().hex[:12]}", Duration(seconds=86_400)
        request = RegisterNamespaceRequest(namespace=name, workflow_execution_retention_period=retention)
        await self._client.workflow_service.register_namespace(request, retry=True)
        await add_search_attributes(self._client, name)
        return name

    async def _is_used(self) -> bool:
        # Schedules are workflows of another division, and are listed only if the query names divisions.
        query = "TemporalNamespaceDivision IS NULL OR TemporalNamespaceDivision IS NOT NULL"
        request = ListWorkflowExecutionsRequest(namespace=self._name, page_size=1, query=query)
        return bool(
            (await self._client.workflow_service.list_workflow_executions(request, retry=True)).executions
        )
