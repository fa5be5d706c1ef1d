"""The figures of the bus and of the work queue, for a scraper with a platform key."""

from fastapi import APIRouter, Response
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4

from api.deps import ForPlatform
from runlane.db import lane_status
from runlane.db.bus_figures import bus_metrics, render_metrics
from runlane.db.work.figures import work_metrics

router = APIRouter(tags=["health"])


@router.get("/platform/metrics", response_class=Response)
async def get_metrics(access: ForPlatform) -> Response:
    """Answers figures in the text format of Prometheus; needs a platform key."""
    bus = await lane_status.read_bus(access.conn)
    text = render_metrics([*bus_metrics(bus), *await work_metrics(access.conn)])
    return Response(text, media_type=CONTENT_TYPE_PLAIN_0_0_4)
