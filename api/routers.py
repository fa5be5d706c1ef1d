"""Routers of the public API.

Each router sets its own prefix and dependencies, so that its routes can be added directly to the application.
FastAPI's `include_router` is avoided because it slows down both startup and request routing.
"""

from fastapi import APIRouter, Depends
from fastapi.routing import APIRoute

from api.dependencies import reject_unknown_query
from api.problems import problems
from runlane.core.errors import Forbidden, Invalid, RateLimited, Unauthenticated, Unavailable


def create_router(*tags: str) -> APIRouter:
    """Create a router under `/v1`.

    Its routes reject unknown query parameters, and list the common error responses in OpenAPI.
    """
    return APIRouter(
        prefix="/v1",
        tags=list(tags),
        dependencies=[Depends(reject_unknown_query)],
        responses=problems(Unauthenticated, Forbidden, Invalid, RateLimited, Unavailable),
        generate_unique_id_function=get_operation_id,
    )


def get_operation_id(route: APIRoute) -> str:
    """Name an OpenAPI operation after its handler."""
    return route.name
