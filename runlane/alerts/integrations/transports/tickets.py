"""The transport for issue trackers, which keeps one ticket for each finding.

The ticket is closed when the finding is resolved or closed, and reopened if it reappears or fails its retest.
A user's change of its status does the same, with a comment.

Tickets and comments carry markers that are derived from the IDs of the finding and the event. An attempt
first looks for them, so a retry after a lost response creates no duplicate.
"""

import re
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, Protocol

import orjson
from httpx2 import AsyncClient
from pydantic import BaseModel, ValidationError

from runlane.alerts.integrations.model import (
    CLAIMED,
    CLEARED,
    TEST_EVENT,
    TRIAGED,
    KnownTicket,
    Ticket,
    get_triage_effect,
)
from runlane.alerts.integrations.transports.config import BaseTransport
from runlane.alerts.integrations.transports.formatting import (
    COMMAND_LABEL,
    LINK_TEXT,
    defuse,
    format_code_block,
    format_literal,
)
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
from runlane.alerts.messages.model import TICKET_REQUESTED, TICKET_RETESTED, Message, sanitize_text
from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy

DETECTED: Final = "vulnerability.detected"
REOPENED: Final = "vulnerability.reopened"
RESOLVED: Final = "vulnerability.resolved"
CLOSED: Final = "vulnerability.closed"

MAX_SUMMARY: Final = 200
"""The maximum length of a ticket's title."""

MAX_URL_LENGTH: Final = 500
PAGE_SIZE: Final = 50

MAX_TRACKER_RESPONSE_BYTES: Final = 8 * 1024 * 1024
"""Higher than the default limit, because a page of tickets or comments can be long."""

CLOCK_MARGIN: Final = timedelta(minutes=10)
"""How much further back a search by time goes, to allow for the tracker's clock and the lag of its index."""

MAX_MARKER_ID: Final = 36

_OK: Final = 200
_MISSING: Final = (301, 404, 410)
"""The statuses of a ticket that was moved or deleted."""
_CREATING: Final = (DETECTED, REOPENED, TICKET_REQUESTED)
_COMMENTED: Final = (REOPENED, CLAIMED, CLOSED, CLEARED, TRIAGED, TICKET_RETESTED)
_NON_MARKER_CHARACTER: Final = re.compile(r"[^A-Za-z0-9-]")


@dataclass(frozen=True, slots=True)
class TicketContent:
    """The plain text to put in an issue tracker's ticket for one event about a security finding."""

    marker: str
    """Identifies the finding across events. It contains only letters, digits and hyphens."""
    event_marker: str
    """Identifies the event across attempts."""
    since: datetime
    """A time that precedes any comment about the event."""
    title: str
    text: Message

    @property
    def markdown(self) -> str:
        """The body of the ticket or comment. Values cannot become mentions or links."""
        facts = [f"**{label}:** {format_literal(value)}" for label, value in self.text.facts]
        if self.text.command:
            facts.append(f"**{COMMAND_LABEL}:**\n{format_code_block(self.text.command)}")
        link = f"[{LINK_TEXT}]({self.text.url})"
        return "\n\n".join(
            (format_literal(self.text.title), *facts, link, f"{self.marker} {self.event_marker}")
        )


class Tracker(Protocol):
    """An issue tracker's operations. Each raises `TrackerError` on an error response."""

    async def get(self, key: str) -> Ticket | None:
        """Return a ticket, or None if the repository, project or team has no such ticket."""

    async def find(self, finding: TicketContent, attempted_at: datetime | None) -> Ticket | None:
        """Return the ticket that has the finding's marker. `attempted_at` is as in `KnownTicket`."""

    def list_changed(self, since: datetime) -> AsyncGenerator[list[Ticket]]:
        """Yield one or more pages with all tickets that have changed since a time, including others'.

        It fails if the credential cannot see the repository, project or team.
        """

    async def open(self, finding: TicketContent) -> Ticket:
        """Create the finding's ticket."""

    async def has_comment(self, ticket: Ticket, finding: TicketContent) -> bool:
        """Return whether an earlier delivery attempt added the comment about this event."""

    async def comment(self, ticket: Ticket, finding: TicketContent) -> None:
        """Add a comment that describes the event."""

    async def move(self, ticket: Ticket, *, is_done: bool) -> None:
        """Close or reopen a ticket."""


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
    is_error: Callable[[OutboundResponse], bool] = lambda _: False
    """Whether a response with a successful status reports an error."""

    async def fetch[ModelT: BaseModel](
        self, method: str, url: str, body: object, model: type[ModelT]
    ) -> ModelT:
        """Send a request to the issue tracker, and parse the response into a pydantic model."""
        response = await self.request(method, url, body)
        return parse_response(model, response.body)

    async def fetch_ticket[ModelT: BaseModel](self, url: str, model: type[ModelT]) -> ModelT | None:
        """Get one ticket, or None if it does not exist at this URL."""
        try:
            return await self.fetch("GET", url, None, model)
        except TrackerError as error:
            if error.result.status not in _MISSING:
                raise
            return None

    async def request(self, method: str, url: str, body: object = None) -> OutboundResponse:
        """Send a request.

        Raise `TrackerError` on an error response and `EndpointUnreachable` on no response.
        """
        headers = {"Content-Type": "application/json", **self.headers}
        content = b"" if body is None else orjson.dumps(body)
        request = OutboundRequest(method, url, headers, content, self.sensitive, MAX_TRACKER_RESPONSE_BYTES)
        response = await send_request(self.client, request)
        if not response.is_success or self.is_error(response):
            raise TrackerError(self.to_result(response, self.at))
        return response


def parse_response[ModelT: BaseModel](model: type[ModelT], body: bytes) -> ModelT:
    """Parse an issue tracker's response into `model`, or raise `EndpointUnreachable` if it does not fit."""
    try:
        return model.model_validate_json(body)
    except ValidationError:
        # The cause is dropped because it would include the response body.
        raise EndpointUnreachable(
            "The issue tracker sent a response in an unexpected format. Check the integration's URL."
        ) from None


class TicketTransport[ConfigT: BaseModel, SecretsT: BaseModel](BaseTransport[ConfigT, SecretsT]):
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

    def connect(self, client: AsyncClient, endpoint: Endpoint, at: datetime) -> Tracker:
        """Return an integration's tracker. Raises the errors of `parse_settings`."""
        return self._tracker(client, at, *self.parse_settings(endpoint))

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """Create, close or reopen the ticket of the security finding that the message is about.

        A retry completes the steps that an earlier attempt left undone. A test message only lists tickets,
        which verifies the tracker's URL, credentials and project.
        """
        if message.type not in {*_CREATING, *_COMMENTED, RESOLVED, TEST_EVENT}:
            return SendResult(_OK, excerpt="This event type does not affect tickets.")
        finding, tracker = _build_content(message, at), self.connect(client, endpoint, at)
        async with attempt_timeout():
            try:
                if message.type == TEST_EVENT:
                    async with aclosing(tracker.list_changed(at)) as pages:
                        await anext(pages)
                    return SendResult(_OK)
                ticket = await _sync_ticket(tracker, message, finding)
            except TrackerError as error:
                return error.result
        is_new = ticket is not None and finding.event_marker in ticket.body
        return SendResult(_OK, ticket=ticket, is_new_ticket=is_new)


def clean_url(url: str) -> str:
    """Make a ticket's URL safe to store."""
    return sanitize_text(url, MAX_URL_LENGTH)


async def get_known(tracker: Tracker, known: KnownTicket) -> Ticket | None:
    """Return a stored ticket's current version, or None if it is missing."""
    ticket = await tracker.get(known.key) if known.key else None
    return ticket if ticket and known.is_same(ticket) else None


def _build_content(message: OutboundMessage, at: datetime) -> TicketContent:
    if message.digest_count != 1:
        raise DeliveryRejected(
            "This message summarizes several findings, but a ticket can describe only one finding."
        )
    body = message.body
    return TicketContent(
        marker=f"runlane-{_NON_MARKER_CHARACTER.sub('', str(body.get('resourceId')))[:MAX_MARKER_ID]}",
        event_marker=f"runlane-event-{message.event_id}",
        since=datetime.fromisoformat(str(body.get("occurredAt", at))) - CLOCK_MARGIN,
        title=defuse(message.text.title)[:MAX_SUMMARY],
        text=message.text,
    )


async def _sync_ticket(tracker: Tracker, message: OutboundMessage, finding: TicketContent) -> Ticket | None:
    """Create, link, close or reopen the finding's ticket, and return it if there is one."""
    payload = message.body.get("payload", {})
    if key := payload.get("key"):
        ticket: Ticket | None = await _get_linked(tracker, key, payload.get("site"))
    else:
        ticket = await _locate(tracker, message, finding)
    if ticket is None:
        return None
    kind, is_new = message.type, finding.event_marker in ticket.body
    is_raised = bool(payload.get("previous_severity"))
    is_news = is_raised or payload.get("key") or kind in _COMMENTED
    # Comment first: an attempt that stops between the two steps is then retried as a whole.
    if is_news and not is_new and not await tracker.has_comment(ticket, finding):
        await tracker.comment(ticket, finding)
    # Retries change the order of events, so the finding's current status overrules a late one.
    effect, is_needed = get_triage_effect(kind, message.body), message.known and message.known.is_needed
    if ticket.closed_at is None:
        is_ending = kind in {RESOLVED, CLOSED} or effect == "close" or (is_new and is_needed is False)
        if is_needed or not is_ending:
            return ticket
    else:
        # A failed retest undoes only the closure that it followed.
        closure = payload.get("failed_closure")
        has_failed = closure and ticket.closed_at <= datetime.fromisoformat(closure)
        if is_needed is False or not (is_raised or has_failed or kind == REOPENED or effect == "reopen"):
            return ticket
    await tracker.move(ticket, is_done=ticket.closed_at is None)
    return await tracker.get(ticket.key) or ticket


async def _get_linked(tracker: Tracker, key: str, site: str | None) -> Ticket:
    """Return the ticket that a user has named. `site` is the start of the URL that they gave."""
    if (ticket := await tracker.get(key)) is None:
        raise DeliveryRejected(f"The tracker has no ticket {key}. Link another one.")
    if site and not (ticket.link or ticket.url).lower().partition("://")[2].startswith(site):
        raise DeliveryRejected(f"The link leads to {site}, which is not this tracker. Link another ticket.")
    return ticket


async def _locate(tracker: Tracker, message: OutboundMessage, finding: TicketContent) -> Ticket | None:
    """Return the ticket that a message is about, and create it if the message calls for that."""
    known = message.known or KnownTicket()
    if ticket := await get_known(tracker, known):
        if known.updated_at and ticket.updated_at < known.updated_at:
            raise EndpointUnreachable("The tracker responded with an outdated version of the ticket.")
        return ticket
    if ticket := await tracker.find(finding, known.attempted_at):
        return ticket
    if message.type in _CREATING:
        return await tracker.open(finding)
    if url := known.key and (known.link or known.url):
        raise DeliveryRejected(f"The tracker no longer shows {url}. Create or link another ticket.")
    return None
