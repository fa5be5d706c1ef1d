"""Creation of an issue tracker ticket for each security finding.

The ticket is closed when the finding is resolved or closed, and reopened if it reappears. A user's change
of its status does the same, with a comment.

Each ticket carries a marker derived from the finding's id. Every delivery attempt first searches for that
marker, so a retry after a lost response does not create a duplicate ticket.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Protocol, TypeVar

import orjson
from httpx2 import AsyncClient
from pydantic import BaseModel, ValidationError

from runlane.alerts.integrations.model import TEST_EVENT, TRIAGED, get_triage_effect
from runlane.alerts.integrations.transports.config import BaseTransport, ConfigT, SecretsT
from runlane.alerts.integrations.transports.formatting import LINK_TEXT, defuse, format_code_span
from runlane.alerts.integrations.transports.http_requests import (
    OutboundRequest,
    OutboundResponse,
    attempt_timeout,
    send_request,
)
from runlane.alerts.integrations.transports.transport import (
    Endpoint,
    EndpointUnreachable,
    OutboundMessage,
    SendResult,
)
from runlane.alerts.messages.model import Message
from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy

DETECTED: Final = "vulnerability.detected"
REOPENED: Final = "vulnerability.reopened"
RESOLVED: Final = "vulnerability.resolved"
CLOSED: Final = "vulnerability.closed"

MAX_SUMMARY: Final = 200
"""The maximum length of a ticket's title."""

MAX_TRACKER_RESPONSE_BYTES: Final = 1024 * 1024
"""Higher than the default limit, because comment lists can be long."""

MAX_MARKER_ID: Final = 36
"""The maximum length of the id in a marker. GitHub labels are limited to 50 characters."""

_OK: Final = 200
_WHOLE_SECONDS: Final = len("2026-12-01T08:30:00")
_NON_MARKER_CHARACTER: Final = re.compile(r"[^A-Za-z0-9-]")
ModelT = TypeVar("ModelT", bound=BaseModel)


@dataclass(frozen=True, slots=True)
class TicketContent:
    """The plain text to put in an issue tracker's ticket for one event about a security finding."""

    marker: str
    """Identifies the finding across events. It contains only letters, digits and hyphens."""
    event_marker: str
    """Identifies the event across attempts."""
    since: str
    """The event's time, rounded down to seconds so that it precedes any comment about it."""
    title: str
    text: Message

    @property
    def markdown(self) -> str:
        """The body of the ticket or comment. Values are code, so they cannot become mentions or links."""
        facts = [f"**{label}:** {format_code_span(value)}" for label, value in self.text.facts]
        link = f"[{LINK_TEXT}]({self.text.url})"
        return "\n\n".join((format_code_span(self.text.title), *facts, link, self.event_marker))


@dataclass(frozen=True, slots=True)
class Ticket:
    """An existing ticket in an issue tracker.

    `key` identifies the ticket in the tracker's API, and `ref` is its link for users. `is_new` is true if the
    event that is being delivered caused the ticket's creation, in this delivery attempt or an earlier one.
    """

    key: str
    ref: str
    is_open: bool
    is_new: bool


class Tracker(Protocol):
    """An issue tracker's operations. Each raises `TrackerError` on an error response."""

    async def find(self, finding: TicketContent) -> Ticket | None:
        """Return the finding's ticket, whether open or closed, or None if it has none."""

    async def open(self, finding: TicketContent) -> Ticket:
        """Create the finding's ticket."""

    async def has_comment(self, ticket: Ticket, finding: TicketContent) -> bool:
        """Return whether an earlier delivery attempt added the comment about this event."""

    async def comment(self, ticket: Ticket, finding: TicketContent) -> None:
        """Add a comment that the finding has reappeared, has become more severe or was triaged."""

    async def reopen(self, ticket: Ticket) -> None:
        """Reopen a closed ticket."""

    async def close(self, ticket: Ticket) -> None:
        """Close an open ticket."""


class TrackerError(Exception):
    """An error response from an issue tracker. The delivery attempt stops and records this response."""

    def __init__(self, result: SendResult) -> None:
        super().__init__(f"The tracker responded with {result.status}.")
        self.result = result


@dataclass(frozen=True, slots=True)
class TrackerClient:
    """An HTTP client for an issue tracker's JSON API, used for one attempt to deliver an event.

    `to_result` converts an HTTP error response to the `SendResult` that is recorded for the attempt.
    """

    client: AsyncClient
    at: datetime
    headers: Mapping[str, str] = field(repr=False)
    sensitive: tuple[str, ...] = field(repr=False)
    to_result: Callable[[OutboundResponse, datetime], SendResult] = OutboundResponse.to_result

    async def fetch(self, method: str, url: str, body: object, model: type[ModelT]) -> ModelT:
        """Send a request to the issue tracker, and parse the response into a pydantic model."""
        response = await self.request(method, url, body)
        return parse_response(model, response.body)

    async def request(self, method: str, url: str, body: object = None) -> OutboundResponse:
        """Send a request.

        Raise `TrackerError` on an error response and `EndpointUnreachable` on no response.
        """
        headers = {"Content-Type": "application/json", **self.headers}
        content = b"" if body is None else orjson.dumps(body)
        request = OutboundRequest(method, url, headers, content, self.sensitive, MAX_TRACKER_RESPONSE_BYTES)
        response = await send_request(self.client, request)
        if not response.is_success:
            raise TrackerError(self.to_result(response, self.at))
        return response


def parse_response(model: type[ModelT], response: bytes | Mapping[str, object]) -> ModelT:
    """Parse an issue tracker's response into `model`, or raise `EndpointUnreachable` if it does not fit."""
    try:
        if isinstance(response, bytes):
            return model.model_validate_json(response)
        return model.model_validate(response)
    except ValidationError:
        # The cause is dropped because it would include the response body.
        raise EndpointUnreachable(
            "The issue tracker sent a response in an unexpected format. Check the integration's URL."
        ) from None


class TicketTransport(BaseTransport[ConfigT, SecretsT]):
    def __init__(
        self,
        policy: EgressPolicy,
        config: type[ConfigT],
        secrets: type[SecretsT],
        tracker: Callable[[AsyncClient, datetime, ConfigT, SecretsT], Tracker],
    ) -> None:
        super().__init__(policy)
        self.config_model = config
        self.secrets_model = secrets
        self._tracker = tracker

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """Create, close or reopen the ticket of the security finding that the message is about.

        A retry completes the steps that an earlier attempt left undone. A test message only searches for a
        ticket, which verifies the tracker's URL, credentials and project.
        """
        if message.type not in {DETECTED, REOPENED, RESOLVED, CLOSED, TRIAGED, TEST_EVENT}:
            return SendResult(_OK, excerpt="This event type does not affect tickets.")
        finding = _build_content(message)
        config, secrets = self.parse_settings(endpoint)
        async with attempt_timeout():
            try:
                ticket = await _sync_ticket(self._tracker(client, at, config, secrets), message, finding)
            except TrackerError as error:
                return error.result
        return (
            SendResult(_OK, ticket_ref=ticket.ref, is_new_ticket=ticket.is_new) if ticket else SendResult(_OK)
        )


def _build_content(message: OutboundMessage) -> TicketContent:
    if message.digest_count != 1:
        raise DeliveryRejected(
            "This message summarizes several findings, but a ticket can describe only one finding."
        )
    body = message.body
    return TicketContent(
        marker=f"runlane-{_NON_MARKER_CHARACTER.sub('', str(body.get('resourceId')))[:MAX_MARKER_ID]}",
        event_marker=f"runlane-event-{message.event_id}",
        since=f"{str(body.get('occurredAt'))[:_WHOLE_SECONDS]}Z",
        title=defuse(message.text.title)[:MAX_SUMMARY],
        text=message.text,
    )


async def _sync_ticket(tracker: Tracker, message: OutboundMessage, finding: TicketContent) -> Ticket | None:
    """Create, close or reopen the finding's ticket, and return it if there is one."""
    ticket = await tracker.find(finding)
    if ticket is None:
        return await tracker.open(finding) if message.type in {DETECTED, REOPENED} else None
    # Comment first: an attempt that stops between the two steps is then retried as a whole.
    payload = message.body.get("payload")
    is_raised = isinstance(payload, Mapping) and bool(payload.get("previous_severity")) and not ticket.is_new
    if (is_raised or message.type in {REOPENED, CLOSED, TRIAGED}) and not await tracker.has_comment(
        ticket, finding
    ):
        await tracker.comment(ticket, finding)
    effect = get_triage_effect(message.type, message.body)
    if ticket.is_open and (message.type in {RESOLVED, CLOSED} or effect == "close"):
        await tracker.close(ticket)
    if not ticket.is_open and (is_raised or message.type == REOPENED or effect == "reopen"):
        await tracker.reopen(ticket)
    return ticket
