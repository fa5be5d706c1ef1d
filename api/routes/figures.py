"""The figures of the bus and of the work queue, for a scraper with a platform key."""

from fastapi import APIRouter, Response

from api.deps import ForPlatform
from runlane.db import lane_status
from runlane.db.bus_figures import figures_of
from runlane.db.publish_figures import publish_figures
from runlane.db.work.figures import work_figures
from runlane.exposition import CONTENT_TYPE, render

router = APIRouter(tags=["health"])


@router.get("/platform/metrics", response_class=Response)
async def get_metrics(access: ForPlatform) -> Response:
    """Answers figures in the text format of Prometheus; needs a platform key."""
    bus = await lane_status.read_bus(access.conn)
    text = render([*figures_of(bus), *publish_figures(), *await work_figures(access.conn)])
    return Response(text, media_type=CONTENT_TYPE)
