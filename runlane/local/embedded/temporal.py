"""The embedded Temporal development server."""

import asyncio
import sys
from functools import partial
from typing import Final

import psutil
from temporalio.api.enums.v1 import IndexedValueType
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, ListSearchAttributesRequest
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
from temporalio.client import Client
from temporalio.service import RPCError

from runlane.core import errors, names
from runlane.core.processes import python_argv
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.services import PROBE_TIMEOUT_S, EmbeddedServer, check_listening
from runlane.local.embedded.state import LOOPBACK
from runlane.local.embedded.temporal_settings import DYNAMIC_CONFIG, SEARCH_ATTRIBUTES

SQLITE_PRAGMAS: Final = ("journal_mode=WAL", "synchronous=NORMAL")
NEWS_FEED_VERSION: Final = (1, 32)
"""Earlier versions reject the option that keeps the Web UI from fetching news."""


class TemporalServer(EmbeddedServer):
    """Temporal and its Web UI, persisted in SQLite. It has no authentication and listens only on loopback."""

    name = "temporal"
    port_names = ("temporal", "temporal_ui", "temporal_ui_backend")

    @property
    def address(self) -> str:
        return f"{LOOPBACK}:{self.state.port('temporal')}"

    def environment(self) -> dict[str, str]:
        ui = f"http://{LOOPBACK}:{self.state.port('temporal_ui')}"
        return {
            "RUNLANE_TEMPORAL_ADDRESS": self.address,
            "RUNLANE_TEMPORAL_UI_URL": ui,
            "RUNLANE_TEMPORAL_IS_OPEN": "1",
        }

    def spec(self) -> ProcessSpec:
        argv = [str(self.binary.path), "server", "start-dev", "--ip", LOOPBACK, "--log-level", "error"]
        argv += ["--port", str(self.state.port("temporal"))]
        argv += ["--ui-ip", self._ui_address, "--ui-port", str(self.state.port("temporal_ui_backend"))]
        # Runlane does not use the HTTP API, to which any web page could post. No host name has a space.
        argv += ["--dynamic-config-value", 'frontend.httpAllowedHosts=["no host"]']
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

    def ui_proxy_spec(self) -> ProcessSpec:
        """Return the process that serves the Web UI at its advertised URL, to local host names only."""
        port, backend = self.state.port("temporal_ui"), self.state.port("temporal_ui_backend")
        argv = python_argv("runlane.local.embedded.temporal_ui", str(port), self._ui_address, str(backend))
        return ProcessSpec("temporal-ui", argv, ready=partial(check_listening, port))

    @property
    def _ui_address(self) -> str:
        """A random loopback address, so that a web page cannot bypass the proxy by trying every port."""
        if sys.platform != "linux":  # Other systems have only one by default.
            return LOOPBACK
        octets = bytes.fromhex(self.state.secret("temporal_ui_address"))[:3]
        return ".".join(["127", *(str(1 + octet % 254) for octet in octets)])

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
        await add_search_attributes(await Client.connect(self.address), names.TEMPORAL_NAMESPACE)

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


async def add_search_attributes(client: Client, namespace: str) -> None:
    """Register missing search attributes. `--search-attribute` has no effect on an existing database."""
    operator = client.operator_service
    known = await operator.list_search_attributes(
        ListSearchAttributesRequest(namespace=namespace), retry=True
    )
    missing = {
        name: IndexedValueType.Value(f"INDEXED_VALUE_TYPE_{kind.replace('List', '_List').upper()}")
        for name, kind in SEARCH_ATTRIBUTES.items()
        if name not in known.custom_attributes
    }
    if missing:
        request = AddSearchAttributesRequest(namespace=namespace, search_attributes=missing)
        await operator.add_search_attributes(request, retry=True)


def _is_listening(pid: int, port: int) -> bool:
    try:
        connections = psutil.Process(pid).net_connections(kind="tcp")
    except psutil.NoSuchProcess:
        return False
    except psutil.Error:  # A hardened kernel may hide connections, so assume that the port is ours.
        return True
    return any(conn.status == psutil.CONN_LISTEN and conn.laddr.port == port for conn in connections)
