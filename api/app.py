"""The API as one ASGI application."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from importlib.metadata import version

from fastapi import APIRouter, Depends, FastAPI
from fastapi.responses import RedirectResponse
from fastapi_offline import FastAPIOffline
from starlette.routing import Route

from api import openapi, problems
from api.deps import reject_unknown_query
from api.gate import OPENAPI, Gate
from api.mcp.server import McpEndpoint
from api.middleware import BodyLimit, RequestId
from api.resources import open_resources
from api.routes import (
    blackouts,
    config_profiles,
    connectors,
    dead_letters,
    definitions,
    deliveries,
    events,
    exclusions,
    feeds,
    figures,
    groups,
    health,
    integrations,
    inventory,
    jobs,
    limits,
    networks,
    notifications,
    operations,
    pauses,
    projects,
    rates,
    runs,
    schedules,
    screenshots,
    secrets,
    statistics,
    steps,
    targets,
    views,
    work_items,
    worker,
    worker_acts,
    workers,
)
from runlane import names
from runlane.errors import Forbidden, Invalid, Unauthenticated, Unavailable
from runlane.settings import Settings


def create_app(settings: Settings) -> FastAPI:
    """Builds the application; its lifespan opens the connections (`app.state.resources`) and closes them."""
    app = FastAPIOffline(
        title="Runlane",
        version=version("runlane"),
        description=openapi.DESCRIPTION,
        lifespan=lifespan(settings),
        generate_unique_id_function=lambda route: route.name,
        static_url="/docs/static",
        swagger_ui_parameters={"docExpansion": "none", "validatorUrl": None},
        redoc_url=None,
        openapi_url=OPENAPI,
        # A slash too many is a wrong address, not a redirect that drops the body.
        redirect_slashes=False,
    )
    # What is added last is outermost: every refusal becomes a problem and has its request's id.
    app.add_middleware(BodyLimit, limit_bytes=settings.body_limit_bytes)
    app.add_middleware(Gate)
    problems.install(app)
    app.add_middleware(RequestId)
    app.include_router(health.router)
    app.include_router(_v1())
    agents = McpEndpoint(limit_bytes=settings.body_limit_bytes)
    app.router.routes.append(Route(names.MCP_PATH, agents, methods=["POST"]))
    app.add_route("/", lambda _request: RedirectResponse("docs"), include_in_schema=False)
    openapi.install(app)
    return app


def _v1() -> APIRouter:
    always = problems.problems(Unauthenticated, Forbidden, Invalid, Unavailable)
    router = APIRouter(prefix="/v1", responses=always)
    # routes are tried in order: what every batch calls comes first
    router.include_router(worker.router)
    for resource in (
        feeds,
        targets,
        networks,
        groups,
        projects,
        runs,
        definitions,
        config_profiles,
        connectors,
        secrets,
        integrations,
        deliveries,
        schedules,
        steps,
        jobs,
        operations,
        notifications,
        pauses,
        limits,
        rates,
        exclusions,
        blackouts,
        views,
        inventory,
        statistics,
        events,
        dead_letters,
        figures,
        screenshots,
        workers,
        worker_acts,
        work_items,
    ):
        router.include_router(resource.router, dependencies=[Depends(reject_unknown_query)])
    return router


def lifespan(settings: Settings) -> Callable[[FastAPI], AbstractAsyncContextManager[None]]:
    """What opens the connections of an application that serves, as `app.state.resources`, and closes them."""

    @asynccontextmanager
    async def live(app: FastAPI) -> AsyncIterator[None]:
        async with open_resources(settings) as resources:
            app.state.resources = resources
            yield

    return live
