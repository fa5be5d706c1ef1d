"""The `@emits` decorator, which publishes an audit event for a successful API request.

    @router.post("")
    @emits(EVENT_CATALOG.asset_group.created, names.project_subject, metadata=response_fields("name"))
    async def create_project(access: WriteTargets, body: ...) -> ...:

The event is written in the request's transaction, so the request fails if the event cannot be written.
Source: event bridge specification, "Publishing".
"""

import inspect
from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from typing import Final, cast
from uuid import UUID

from pydantic import BaseModel, JsonValue

from api.dependencies import Access
from runlane.bridge.bus.audit import RequestAuditEntry, record_audit
from runlane.bridge.events import Leaf
from runlane.bridge.events.payloads.administration import RequestPayload
from runlane.core.errors import Defect
from runlane.core.read_models import to_json

MAX_LIST_LENGTH: Final = 20
"""A longer list is replaced by its length in the event."""

type Extractor = Callable[[Mapping[str, JsonValue], object], Mapping[str, JsonValue]]
"""Builds event fields from the response and the body fields that the caller set, except `reason`."""


def response_fields(*fields: str) -> Extractor:
    return lambda _body, response: {
        name: value for name, value in to_json(response).items() if name in fields
    }


def emits[RequestT: RequestPayload, **P, ResponseT](
    leaf: Leaf[RequestT],
    subject: Callable[[UUID], str],
    *,
    metadata: Extractor = lambda _body, _response: {},
) -> Callable[[Callable[P, Awaitable[ResponseT]]], Callable[P, Awaitable[ResponseT]]]:
    """Return a decorator that makes a route publish an event when it succeeds.

    Args:
        leaf: The event type, from `EVENT_CATALOG`.
        subject: Converts the response's `id` to the event's subject, such as `run/<id>`.
        metadata: Builds the event's `metadata` field from the request body and the response.

    Raises:
        Defect: At import, if the route has no `access` parameter or its response lacks `id` or `version`.
    """

    def decorate(route: Callable[P, Awaitable[ResponseT]]) -> Callable[P, Awaitable[ResponseT]]:
        signature = inspect.signature(route)
        fields = getattr(signature.return_annotation, "__pydantic_fields__", {})
        if "access" not in signature.parameters or not {"id", "version"} <= fields.keys():
            raise Defect(
                f"Route {route.__name__} must take an `access` parameter and return a model with `id` and "
                "`version` fields."
            )

        @wraps(route)
        async def wrapper(*args: P.args, **kwargs: P.kwargs) -> ResponseT:
            response = await route(*args, **kwargs)
            arguments = signature.bind(*args, **kwargs).arguments  # The console passes them by position.
            access, model = cast("Access", arguments["access"]), arguments.get("body")
            body = model.model_dump(mode="json", exclude_unset=True) if isinstance(model, BaseModel) else {}
            reason = cast("str | None", arguments.get("reason", body.pop("reason", None)))
            resource = to_json(response)
            entry = RequestAuditEntry(
                leaf,
                access.workspace_id,
                subject(UUID(resource["id"])),
                ordinal=str(resource["version"]),
                changes=_summarize_lists(body),
                metadata=_summarize_lists(metadata(body, response)),
            )
            await record_audit(access.conn, access.audit_context(reason), entry)
            return response

        return wrapper

    return decorate


def _summarize_lists(fields: Mapping[str, JsonValue]) -> dict[str, JsonValue]:
    return {
        name: {"count": len(value)} if isinstance(value, list) and len(value) > MAX_LIST_LENGTH else value
        for name, value in fields.items()
    }
