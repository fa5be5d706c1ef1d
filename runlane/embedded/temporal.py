"""The embedded Temporal development server."""

import asyncio
from typing import Final

import psutil
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
from temporalio.client import Client
from temporalio.service import RPCError

from runlane.core import errors, names
from runlane.embedded.errors import StackError
from runlane.embedded.processes import ProcessSpec
from runlane.embedded.services import PROBE_TIMEOUT_S, EmbeddedServer, check_listening
from runlane.embedded.state import LOOPBACK
from runlane.embedded.temporal_settings import DYNAMIC_CONFIG, SEARCH_ATTRIBUTES

SQLITE_PRAGMAS: Final = ("journal_mode=WAL", "synchronous=NORMAL")
NEWS_FEED_VERSION: Final = (1, 32)
"""Earlier versions reject the option that keeps the Web UI from fetching news."""


class TemporalServer(EmbeddedServer):
    """Temporal and its Web UI, persisted in SQLite. It has no authentication and listens only on loopback."""

    name = "temporal"
    port_names = ("temporal", "temporal_ui")

    @property
    def address(self) -> str:
        return f"{LOOPBACK}:{self.state.port('temporal')}"

    def environment(self) -> dict[str, str]:
        ui = f"http://{LOOPBACK}:{self.state.port('temporal_ui')}"
        return {"RUNLANE_TEMPORAL_ADDRESS": self.address, "RUNLANE_TEMPORAL_UI_URL": ui}

    def spec(self) -> ProcessSpec:
        argv = [str(self.binary.path), "server", "start-dev", "--ip", LOOPBACK, "--log-level", "error"]
        argv += ["--port", str(self.state.port("temporal")), "--ui-port", str(self.state.port("temporal_ui"))]
        argv += ["--db-filename", str(self.folder / "temporal.db")]
        if self.binary.version >= NEWS_FEED_VERSION:
            argv.append("--ui-disable-news-fetch")
        for pragma in SQLITE_PRAGMAS:
            argv += ["--sqlite-pragma", pragma]
        for key, value in DYNAMIC_CONFIG.items():
            argv += ["--dynamic-config-value", f"{key}={value}"]
        for attribute, kind in SEARCH_ATTRIBUTES.items():
            argv += ["--search-attribute", f"{attribute}={kind}"]
        env = self._process_env()
        return ProcessSpec(self.name, tuple(argv), env, ready=self._ready)

    async def provision(self) -> None:
        """Verify that the process listening on Temporal's port is the server that was just started.

        Temporal has no password, so a successful connection alone would not prove that.
        """
        port = self.state.port("temporal")
        record = self.state.processes.get(self.name)
        if record is not None and not await asyncio.to_thread(_is_listening, record.pid, port):
            raise StackError(
                f"Another process is listening on Temporal's port {port}. Stop that process and try again."
            )

    async def _ready(self) -> None:
        await check_listening(self.state.port("temporal"))
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                client = await Client.connect(self.address, namespace=names.TEMPORAL_NAMESPACE)
                request = DescribeNamespaceRequest(namespace=names.TEMPORAL_NAMESPACE)
                await client.workflow_service.describe_namespace(request)
                await client.count_workflows(f"{names.SA_RUN_STATUS} = 'none'")
        except (RPCError, RuntimeError, TimeoutError) as error:
            raise errors.Unavailable(f"Temporal is not ready: {error}") from error


def _is_listening(pid: int, port: int) -> bool:
    try:
        connections = psutil.Process(pid).net_connections(kind="tcp")
    except psutil.NoSuchProcess:
        return False
    except psutil.Error:  # A hardened kernel may hide connections, so assume that the port is ours.
        return True
    return any(conn.status == psutil.CONN_LISTEN and conn.laddr.port == port for conn in connections)
