"""Routes for health checks and metrics."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated, Final

from fastapi import APIRouter, Response
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, Metric

from api.dependencies import AppResources, caller_with
from api.health.model import list_failures
from api.health.schemas import Health, Readiness
from api.resources import Resources
from api.routers import create_router, get_operation_id
from runlane.bridge.bus import checkpoints
from runlane.bridge.bus.metrics import bus_metrics
from runlane.core.errors import Unavailable
from runlane.db.connection import Pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.maintenance.db_health import is_writable
from runlane.registry.lifecycle.metrics import initialize_run_metrics, registry_metrics
from runlane.telemetry import health
from runlane.telemetry.metrics import register_collector, render_metrics
from runlane.work.metrics import work_metrics
from runlane.workspaces.api_keys import Permission, Principal

router = APIRouter(tags=["health"], generate_unique_id_function=get_operation_id)

READINESS_TIMEOUT_S: Final = 2.0


@router.get("/healthz")
async def check_liveness() -> Health:
    """Return 200 while the process is running."""
    return Health(status="ok")


@router.get("/readyz", responses={503: {"model": Readiness}}, response_model_exclude_defaults=True)
async def check_readiness(resources: AppResources, response: Response) -> Readiness:
    """Return 200 if the database is migrated and writable, and 503 otherwise.

    Temporal is not checked, because the API can accept runs while Temporal is down. A failing health check
    only adds a warning to the response.
    """
    readiness = await _get_readiness(resources)
    if readiness.problems:
        response.status_code = 503
    return readiness


async def _get_readiness(resources: Resources) -> Readiness:
    found = await asyncio.gather(
        _check_pool("api_pool", resources.api_pool), _check_pool("system_pool", resources.system_pool)
    )
    problems = [problem for problem in found if problem]
    warnings = list(list_failures(resources.health.results))
    if not problems:
        try:
            async with asyncio.timeout(READINESS_TIMEOUT_S):
                await resources.schema.require()
        except Unavailable as error:
            problems.append(error.code)
        except DRIVER_ERRORS:
            problems.append("system_pool.unavailable")
    return Readiness(status="unavailable" if problems else "ok", problems=problems, warnings=warnings)


async def _check_pool(name: str, pool: Pool) -> str | None:
    try:
        async with asyncio.timeout(READINESS_TIMEOUT_S), pool.acquire() as conn:
            return None if await is_writable(conn) else f"{name}.read_only"
    except DRIVER_ERRORS:
        return f"{name}.unavailable"


metrics_router = create_router("health")


@metrics_router.get("/platform/metrics", response_class=Response)
async def get_metrics(
    principal: Annotated[Principal, caller_with(Permission.PLATFORM_METRICS)], resources: AppResources
) -> Response:
    """Return metrics in the Prometheus text format."""
    principal.require(Permission.PLATFORM_METRICS)
    metrics = [*await _collect_metrics(resources), *await resources.health.collect_metrics()]
    text = await asyncio.to_thread(render_metrics, metrics)
    return Response(text, media_type=CONTENT_TYPE_PLAIN_0_0_4)


async def _collect_metrics(resources: Resources) -> list[Metric]:
    async with resources.system_pool.acquire() as conn:
        bus = await checkpoints.get_bus_status(conn)
        return [*bus_metrics(bus), *await registry_metrics(conn), *await work_metrics(conn)]


@contextmanager
def monitor_api(resources: Resources) -> Iterator[None]:
    """Serve the API's readiness check and metrics on a separate port during the `async with` block."""

    async def check() -> list[str]:
        return (await _get_readiness(resources)).problems

    initialize_run_metrics()
    with (
        health.register_check("api", check),
        register_collector(partial(_collect_metrics, resources)),
        register_collector(resources.health.collect_metrics),
    ):
        yield
