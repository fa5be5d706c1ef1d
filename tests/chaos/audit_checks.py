"""Operator requests and the audit events that they must produce.

Each request has a unique reason that identifies its event. An accepted request has one event, a rejected one
has none, and one whose response was lost has at most one.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from http import HTTPStatus
from typing import Final
from uuid import UUID, uuid4

import httpx2
import structlog

from runlane.cli.client import Json, as_object, get_field
from runlane.core import names
from tests.e2e.installation import Installation

log = structlog.get_logger(__name__)

RETRY_S: Final = 0.3

# One request can cause two actions: resuming a run also removes its pause. Cancelling a run that has
# clean-up steps cancels each of the others. Cancelling or pausing a parent does the same to each child.
_AUDITED: Final = """
SELECT reason, max(events) AS events
FROM (SELECT data ->> 'reason' AS reason, coalesce(data ->> 'action', type) AS action, count(*)::int AS events
      FROM audit_events
      LEFT JOIN (SELECT id::text AS child_id FROM job_histories WHERE parent_id IS NOT NULL) AS children
        ON child_id = data ->> 'run_id'
      WHERE data ? 'action' OR data ? 'changes'
      GROUP BY 1, 2, data ->> 'step_id', child_id) AS acts
WHERE reason IS NOT NULL GROUP BY 1
"""


class ChangeSignal(Enum):
    """How a successful response shows whether the request changed anything."""

    ALWAYS = auto()
    CHANGED = auto()  # The response has `changed` or `is_changed`.
    REASON = auto()  # The response has the reason of the request that made the change.
    NONE = auto()  # The response does not show it.


@dataclass(frozen=True, slots=True)
class Request:
    path: str
    body: Mapping[str, object] = field(default_factory=dict)
    method: str = "POST"
    change_signal: ChangeSignal = ChangeSignal.ALWAYS
    is_keyed: bool = False
    """Whether to retry with the same idempotency key until there is a response."""
    has_reason: bool = True
    """False if the route takes none, so that no audit event can name the request."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """A request and its response. `status` is None if the response was lost."""

    request: Request
    reason: str
    status: int | None = None
    result: Json = field(default_factory=dict)

    @property
    def is_accepted(self) -> bool:
        return self.status is not None and self.status < HTTPStatus.BAD_REQUEST

    @property
    def is_conclusive(self) -> bool:
        return self.status is not None and self.status < HTTPStatus.INTERNAL_SERVER_ERROR

    @property
    def allowed_event_counts(self) -> Sequence[int]:
        """The acceptable numbers of audit events."""
        if not self.is_conclusive:
            return (0, 1)
        if not (self.is_accepted and self.request.has_reason):
            return (0,)
        match self.request.change_signal:
            case ChangeSignal.ALWAYS:
                return (1,)
            case ChangeSignal.CHANGED:
                return (int(bool(self.result.get("changed", self.result.get("is_changed")))),)
            case ChangeSignal.REASON:
                return (int(self.result["reason"] == self.reason),)
            case ChangeSignal.NONE:
                return (0, 1)


class Operator:
    """An API client that records every request and response."""

    def __init__(self, installation: Installation, http: httpx2.AsyncClient) -> None:
        self.installation = installation
        self._http = http
        self.exchanges: list[Exchange] = []
        self._sent = 0

    @classmethod
    @asynccontextmanager
    async def open(cls, installation: Installation) -> AsyncIterator[Operator]:
        profile = installation.platform.profile
        headers = {"Authorization": f"Bearer {profile.api_key}"}
        async with httpx2.AsyncClient(
            base_url=profile.api_url, headers=headers, trust_env=False, timeout=30.0
        ) as http:
            yield cls(installation, http)

    @property
    def accepted(self) -> Counter[str]:
        """Counts of accepted requests by operation."""
        return Counter(
            _operation_name(exchange.request) for exchange in self.exchanges if exchange.is_accepted
        )

    async def act(self, request: Request) -> Exchange:
        """Send a request. Only requests with an idempotency key are retried."""
        self._sent += 1
        reason = f"chaos {self._sent}"
        key = {"Idempotency-Key": uuid4().hex} if request.is_keyed else {}
        while True:
            exchange = await self._send(request, reason, key)
            if exchange.is_conclusive or not request.is_keyed:
                break
            await asyncio.sleep(RETRY_S)
        self.exchanges.append(exchange)
        return exchange

    async def retry(self, request: Request) -> Exchange:
        """Send new requests until one is accepted or rejected."""
        while True:
            exchange = await self.act(request)
            if exchange.is_conclusive:
                return exchange
            await asyncio.sleep(RETRY_S)

    async def create(self, path: str, body: Json, method: str = "POST") -> Json:
        """Create a resource during setup, without recording the request."""
        response = await self._http.request(method, path, json=body)
        response.raise_for_status()
        return as_object(response.json())

    async def items(self, path: str) -> list[Json]:
        """List resources, retrying while the API is down."""
        while True:
            try:
                response = await self._http.get(path)
            except httpx2.TransportError:
                response = None
            if response is not None and response.is_success:
                return get_field(as_object(response.json()), "items", list[Json])
            await asyncio.sleep(RETRY_S)

    async def problems(self) -> list[str]:
        """Compare the audit log with the responses. Call it after the audit lane has caught up."""
        rows = await self.installation.pool.fetch(_AUDITED)
        events = {row["reason"]: row["events"] for row in rows}
        return [
            f"{exchange.request.method} {exchange.request.path} returned {exchange.status},"
            f" and has {events.get(exchange.reason, 0)} audit events"
            for exchange in self.exchanges
            if events.get(exchange.reason, 0) not in exchange.allowed_event_counts
            or exchange.status == HTTPStatus.UNPROCESSABLE_ENTITY  # All requests should be valid.
        ]

    async def _send(self, request: Request, reason: str, key: Mapping[str, str]) -> Exchange:
        is_delete = request.method == "DELETE"
        given = {"reason": reason} if request.has_reason else {}
        query = given if is_delete else None
        body = None if is_delete else {**request.body, **given}
        try:
            response = await self._http.request(
                request.method, request.path, params=query, json=body, headers=dict(key)
            )
        except httpx2.TransportError:
            return Exchange(request, reason)
        result = as_object(response.json()) if response.content else {}
        if result.get("code") == names.IN_FLIGHT_CODE:
            return Exchange(request, reason)
        if not response.is_success:
            log.info("chaos_request_rejected", path=request.path, status=response.status_code, result=result)
        return Exchange(request, reason, response.status_code, result)


def _operation_name(request: Request) -> str:
    """Return the path without ids, such as `runs/pause`."""
    words = [word for word in request.path.removeprefix("/v1/").split("/") if not _is_id(word)]
    return "/".join([*words, "delete"] if request.method == "DELETE" else words)


def _is_id(word: str) -> bool:
    try:
        UUID(word)
    except ValueError:
        return False
    return True
