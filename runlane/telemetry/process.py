"""The telemetry setup that every server process shares."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from prometheus_client import disable_created_metrics

from runlane.telemetry.server import serve_metrics
from runlane.telemetry.trace_export import export_traces


@asynccontextmanager
async def open_telemetry(process: str, host: str, port: int) -> AsyncIterator[None]:
    """Export traces if they are configured, and serve metrics and health probes unless `port` is 0.

    Enter this context before creating any Temporal client, or that client's metrics are not recorded.

    Raises:
        Invalid: An `OTEL_*` variable is invalid.
        Unavailable: The port cannot be opened.
    """
    disable_created_metrics()  # type: ignore[no-untyped-call]
    async with AsyncExitStack() as stack:
        # Scan hosts are untrusted and get no access to the collector. The result worker records their spans.
        if process != "scan":
            await stack.enter_async_context(export_traces(process))
        if port:
            await stack.enter_async_context(serve_metrics(process, host, port))
        # A queue worker never connects to Temporal, and an application's worker does not install its client.
        if port and process != "queue":
            from runlane.telemetry.temporal_metrics import export_temporal_metrics

            await stack.enter_async_context(export_temporal_metrics())
        yield
