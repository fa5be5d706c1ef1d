"""Routes for health checks and metrics."""

import asyncio
from typing import Final

from fastapi import APIRouter, Response
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4

from api.dependencies import AppResources, PlatformAdmin
from api.health.schemas import Health, Readiness
from runlane.bus import checkpoints
from runlane.bus.checkpoints import any_lane_paused
from runlane.bus.metrics import bus_metrics, render_metrics
from runlane.core.errors import Unavailable
from runlane.db.errors import DRIVER_ERRORS
from runlane.work.metrics import work_metrics

router = APIRouter(tags=["health"])

READINESS_TIMEOUT_S: Final = 2.0


@router.get("/healthz")
async def check_liveness() -> Health:
    """Return 200 while the process is running."""
    return Health(status="ok")


@router.get("/readyz", responses={503: {"model": Health}}, response_model_exclude_defaults=True)
async def check_readiness(resources: AppResources, response: Response) -> Readiness:
    """Return 200 if the database is reachable and migrated.

    Temporal is not checked, because runs are accepted while it is down. A paused lane is only a warning.
    """
    try:
        async with asyncio.timeout(READINESS_TIMEOUT_S):
            await resources.schema.require()
            is_paused = await any_lane_paused(resources.system_pool)
    except (*DRIVER_ERRORS, Unavailable):
        response.status_code = 503
        return Readiness(status="unavailable")
    return Readiness(status="ok", warnings=["lane.paused"] if is_paused else [])


metrics_router = APIRouter(tags=["health"])


@metrics_router.get("/platform/metrics", response_class=Response)
async def get_metrics(access: PlatformAdmin) -> Response:
    """Return metrics in the Prometheus text format."""
    bus = await checkpoints.get_bus_status(access.conn)
    text = render_metrics([*bus_metrics(bus), *await work_metrics(access.conn)])
    return Response(text, media_type=CONTENT_TYPE_PLAIN_0_0_4)
