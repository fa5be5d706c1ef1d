"""The ASGI application of the HTTP API."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from importlib.metadata import version
from typing import Final

from fastapi import FastAPI
from fastapi.responses import RedirectResponse
from starlette.routing import Route

from api import openapi, problems, reference
from api.advisories.routes import router as advisories
from api.authentication import OPENAPI_PATH, AuthenticationMiddleware
from api.blackouts.routes import router as blackouts
from api.connectors.routes import router as connectors
from api.declarations.routes import router as declarations
from api.definitions.routes import router as definitions
from api.events.routes import router as events
from api.exclusions.routes import router as exclusions
from api.health.routes import metrics_router, monitor_api
from api.health.routes import router as health
from api.imports.routes import router as imports
from api.integrations.routes import router as integrations
from api.inventory.routes import router as inventory
from api.jobs.routes import router as jobs
from api.lazy_app import LazyApp
from api.members.routes import router as members
from api.middleware import (
    API_HEADERS,
    NoticeMiddleware,
    RequestIdMiddleware,
    RequestLimitMiddleware,
    SecurityHeadersMiddleware,
)
from api.networks.routes import router as networks
from api.notifications.routes import router as notifications
from api.ownership.routes import router as ownership
from api.pauses.routes import router as pauses
from api.projects.routes import router as projects
from api.rates.routes import router as rates
from api.reports.routes import router as reports
from api.rescans.routes import router as rescans
from api.resources import open_resources
from api.run_operations.routes import router as run_operations
from api.runs.routes import router as runs
from api.schedules.routes import router as schedules
from api.secrets.routes import router as secrets
from api.sources.routes import router as sources
from api.statistics.routes import router as statistics
from api.streaming.routes import router as streaming
from api.targets.routes import router as targets
from api.telemetry import TelemetryMiddleware
from api.work_items.routes import router as work_items
from api.worker_protocol.routes import router as worker
from api.workers.routes import router as workers
from api.workspaces.routes import router as workspaces
from runlane.core import names
from runlane.settings import Settings
from runlane.telemetry.process import open_telemetry

_ROUTERS: Final = (
    worker,
    work_items,
    health,
    streaming,
    targets,
    networks,
    projects,
    sources,
    runs,
    run_operations,
    imports,
    definitions,
    connectors,
    secrets,
    members,
    workspaces,
    integrations,
    schedules,
    jobs,
    notifications,
    pauses,
    rates,
    exclusions,
    declarations,
    blackouts,
    inventory,
    ownership,
    rescans,
    advisories,
    reports,
    statistics,
    events,
    workers,
    metrics_router,
)
"""Routes match in order: the busiest come first, and `/events/stream` precedes `/events/{event}`."""


def create_app(settings: Settings, *, owns_telemetry: bool = True) -> FastAPI:
    """Build the FastAPI application. It opens its connections at server startup, not in this call.

    Pass `owns_telemetry=False` in a process that already exports its metrics and traces.
    """
    app = FastAPI(
        title="Runlane",
        version=version("runlane"),
        description=openapi.DESCRIPTION,
        lifespan=lifespan(settings, owns_telemetry=owns_telemetry),
        docs=None,
        openapi_url=OPENAPI_PATH,
        # Return 404 for a trailing slash, because clients may drop the body on a redirect.
        redirect_slashes=False,
    )
    # Middleware added last runs first, so every rejection becomes a problem document with a request id.
    app.add_middleware(NoticeMiddleware)
    app.add_middleware(RequestLimitMiddleware)
    app.add_middleware(AuthenticationMiddleware)
    problems.install(app)
    app.add_middleware(RequestIdMiddleware)
    app.add_middleware(SecurityHeadersMiddleware, headers=API_HEADERS)
    app.add_middleware(TelemetryMiddleware)
    # Mounted first, so that console requests are not compared with every API route.
    app.mount(names.CONSOLE_PATH, LazyApp("api.console.app:create_console"))
    app.router.routes.extend(route for router in _ROUTERS for route in router.routes)
    mcp = LazyApp("api.mcp.server:McpEndpoint")
    app.router.routes.append(Route(names.MCP_PATH, mcp, methods=["POST"]))
    for path in ("/", names.CONSOLE_PATH):
        app.add_route(path, lambda _: RedirectResponse(f"{names.CONSOLE_PATH}/"), include_in_schema=False)
    openapi.install(app)
    reference.install(app)
    return app


def lifespan(
    settings: Settings, *, owns_telemetry: bool = True
) -> Callable[[FastAPI], AbstractAsyncContextManager[None]]:
    """Return a lifespan handler that keeps `app.state.resources` open while the application runs."""

    @asynccontextmanager
    async def manage_resources(app: FastAPI) -> AsyncIterator[None]:
        host, port = settings.metrics_host, settings.metrics_port
        async with (
            open_telemetry("api", host, port) if owns_telemetry else nullcontext(),
            open_resources(settings) as resources,
        ):
            app.state.resources = resources
            with monitor_api(resources):
                yield

    return manage_resources
