"""Routes for health checks and metrics."""

import asyncio
from typing import Final

from fastapi import APIRouter, Response
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4

from api.dependencies import AppResources, ForPlatform
from api.health.schemas import Health, Readiness
from runlane.bus import checkpoints
from runlane.bus.checkpoints import any_lane_paused
from runlane.bus.metrics import bus_metrics, render_metrics
from runlane.core.errors import Unavailable
from runlane.db.errors import DRIVER_ERRORS
from runlane.work.metrics import work_metrics

router = APIRouter(tags=["health"])

PATIENCE_S: Final = 2.0
"""A database that takes longer is as good as away."""


@router.get("/healthz")
async def check_liveness() -> Health:
    """Answers while the process lives."""
    return Health(status="ok")


@router.get("/readyz", responses={503: {"model": Health}}, response_model_exclude_defaults=True)
async def check_readiness(opened: AppResources, response: Response) -> Readiness:
    """Answers 200 while the database does and has the schema; Temporal may be away, runs are accepted.

    A lane that somebody has paused is a warning: what it does waits, requests do not.
    """
    try:
        async with asyncio.timeout(PATIENCE_S):
            await opened.schema.require()
            is_paused = await any_lane_paused(opened.system_pool)
    except (*DRIVER_ERRORS, Unavailable):
        response.status_code = 503
        return Readiness(status="unavailable")
    return Readiness(status="ok", warnings=["lane.paused"] if is_paused else [])


metrics_router = APIRouter(tags=["health"])


@metrics_router.get("/platform/metrics", response_class=Response)
async def get_metrics(access: ForPlatform) -> Response:
    """Answers figures in the text format of Prometheus; needs a platform key."""
    bus = await checkpoints.get_bus_status(access.conn)
    text = render_metrics([*bus_metrics(bus), *await work_metrics(access.conn)])
    return Response(text, media_type=CONTENT_TYPE_PLAIN_0_0_4)
