"""Routers of the public API.

Each router sets its own prefix and dependencies, so that its routes can be added directly to the application.
FastAPI's `include_router` is avoided because it slows down both startup and request routing.
"""

from functools import cached_property

from fastapi import APIRouter, Depends
from fastapi.routing import APIRoute
from starlette.routing import Match
from starlette.types import Scope

from api.dependencies import reject_unknown_query
from api.problems import problems
from runlane.core.errors import Forbidden, Invalid, RateLimited, Unauthenticated, Unavailable


class PrefilteredRoute(APIRoute):
    """A route that rejects most non-matching URLs with a substring test, before trying its regex.

    For `/v1/runs/{run_id}`, the URL must contain `/v1/runs/`. This speeds up routing, which tries every route
    in order.
    """

    @cached_property
    def _literal_prefix(self) -> str:
        return self.path.partition("{")[0]

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        # The request's path can begin with a root path.
        return super().matches(scope) if self._literal_prefix in scope["path"] else (Match.NONE, {})


def create_router(*tags: str) -> APIRouter:
    """Create a router under `/v1`.

    Its routes reject unknown query parameters, and list the common error responses in OpenAPI.
    """
    return APIRouter(
        prefix="/v1",
        route_class=PrefilteredRoute,
        tags=list(tags),
        dependencies=[Depends(reject_unknown_query)],
        responses=problems(Unauthenticated, Forbidden, Invalid, RateLimited, Unavailable),
        generate_unique_id_function=get_operation_id,
    )


def get_operation_id(route: APIRoute) -> str:
    """Name an OpenAPI operation after its handler."""
    return route.name
