"""Routers of the public API.

Their routes are complete and are added to the application as they are. FastAPI's `include_router` would
build every route again for each level of nesting, and search each level twice for every request.
"""

from fastapi import APIRouter, Depends
from fastapi.routing import APIRoute

from api.dependencies import reject_unknown_query
from api.problems import problems
from runlane.core.errors import Forbidden, Invalid, RateLimited, Unauthenticated, Unavailable


def create_router(*tags: str) -> APIRouter:
    """Create a `/v1` router whose routes reject unknown query parameters and declare the common errors."""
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
