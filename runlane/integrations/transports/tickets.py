"""Tickets: one for each finding, made once, reopened with a comment, closed when the finding is gone.

What a tracker is asked first is whether it has the ticket: it carries a mark made of the finding's id, so an
attempt whose answer was lost makes no second one. One flow for all trackers; an adapter each says how.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Generic, Protocol, TypeVar

import orjson
from httpx2 import AsyncClient
from pydantic import BaseModel, ValidationError

from runlane.integrations.model import TEST_EVENT
from runlane.integrations.transports.config import ConfigT, TransportConfig, check, parse_stored
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.integrations.transports.formatting import MessageText, format_message, sanitize_text
from runlane.integrations.transports.http_requests import (
    OutboundRequest,
    OutboundResponse,
    attempt_timeout,
    send_request,
)
from runlane.integrations.transports.transport import (
    DeliveryRejected,
    Endpoint,
    EndpointUnreachable,
    OutboundMessage,
    SendResult,
)

DETECTED: Final = "vulnerability.detected"
REOPENED: Final = "vulnerability.reopened"
RESOLVED: Final = "vulnerability.resolved"
"""What moves a ticket. Of other events of a finding a tracker is told nothing."""

MAX_SUMMARY: Final = 200
"""Characters of a ticket's title."""

MAX_TRACKER_RESPONSE_BYTES: Final = 1024 * 1024
"""Bytes that are read of a tracker's answer: a list of comments is longer than what others say."""

MAX_MARKER_ID: Final = 36
"""Characters of an id in a mark: labels of GitHub have 50."""

_OK: Final = 200
_WHOLE_SECONDS: Final = len("2026-12-01T08:30:00")
_NON_MARKER_CHARACTER: Final = re.compile(r"[^A-Za-z0-9-]")
_BACKTICKS: Final = re.compile(r"`+")

SecretsT = TypeVar("SecretsT", bound=TransportConfig)
ModelT = TypeVar("ModelT", bound=BaseModel)


@dataclass(frozen=True, slots=True)
class TicketContent:
    """What a ticket is about. All texts are plain and of one line."""

    marker: str
    """Same for each event of the finding, unlike that of any other; letters, digits and hyphens."""
    event_marker: str
    """Same at each attempt of one event."""
    since: str
    """When it happened, in whole seconds: before anything that was said about it."""
    title: str
    text: MessageText

    def lines(self) -> list[str]:
        """The facts, and the mark of the event."""
        return [*(f"{name}: {value}" for name, value in self.text.facts), self.event_marker]


@dataclass(frozen=True, slots=True)
class Ticket:
    """A ticket that there is. `key`: what the tracker's calls take; `ref`: what people find it by.

    `is_new`: it was made for the event that is told of now, whose mark is in it.
    """

    key: str
    ref: str
    is_open: bool
    is_new: bool


class Tracker(Protocol):
    """How one tracker does it. Each raises `TrackerError` for an answer that ends the attempt."""

    async def find(self, finding: TicketContent) -> Ticket | None:
        """The ticket of the finding, open or closed."""

    async def open(self, finding: TicketContent) -> Ticket:
        """Makes the ticket."""

    async def has_comment(self, ticket: Ticket, finding: TicketContent) -> bool:
        """Whether this event was commented on already."""

    async def comment(self, ticket: Ticket, finding: TicketContent) -> None:
        """Says that the finding is there again."""

    async def reopen(self, ticket: Ticket) -> None:
        """Opens a closed ticket."""

    async def close(self, ticket: Ticket) -> None:
        """Closes an open ticket."""


class TrackerError(Exception):
    """The tracker gave an answer that ends the attempt; it is no fault of ours and judged like any other."""

    def __init__(self, result: SendResult) -> None:
        super().__init__(f"answered {result.status}")
        self.result = result


@dataclass(frozen=True, slots=True)
class TrackerClient:
    """Calls of one attempt. `to_result` says what an answer means that is no success."""

    client: AsyncClient
    at: datetime
    headers: Mapping[str, str] = field(repr=False)
    sensitive: tuple[str, ...] = field(repr=False)
    to_result: Callable[[OutboundResponse, datetime], SendResult] = lambda response, at: response.to_result(
        at
    )

    async def fetch(self, method: str, url: str, body: object, model: type[ModelT]) -> ModelT:
        """One call whose answer is read by a model.

        Raises:
            Answered: it was not taken.
            Unreachable: no answer, or none of this tracker's.
        """
        response = await self.request(method, url, body)
        return parse_response(model, response.body)

    async def request(self, method: str, url: str, body: object = None) -> OutboundResponse:
        """One call.

        Raises:
            Answered: it was not taken.
            Unreachable: no answer.
        """
        response = await send_request(
            self.client,
            OutboundRequest(
                method=method,
                url=url,
                headers={"Content-Type": "application/json", **self.headers},
                body=b"" if body is None else orjson.dumps(body),
                sensitive=self.sensitive,
                max_response_bytes=MAX_TRACKER_RESPONSE_BYTES,
            ),
        )
        if not response.is_success:
            raise TrackerError(self.to_result(response, self.at))
        return response


def parse_response(model: type[ModelT], response: bytes | Mapping[str, object]) -> ModelT:
    """An answer, or a part of one, as a model.

    Raises:
        Unreachable: it is not what this tracker answers.
    """
    try:
        if isinstance(response, bytes):
            return model.model_validate_json(response)
        return model.model_validate(response)
    except ValidationError:
        raise EndpointUnreachable("the answer is not the one of this tracker") from None  # the cause shows it


class TicketTransport(Generic[ConfigT, SecretsT]):
    """Transport of the kinds that make tickets."""

    def __init__(
        self,
        reach: EgressPolicy,
        config: type[ConfigT],
        secrets: type[SecretsT],
        tracker: Callable[[AsyncClient, datetime, ConfigT, SecretsT], Tracker],
    ) -> None:
        self._reach = reach
        self._config = config
        self._secrets = secrets
        self._tracker = tracker

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        """As `Transport.validate`."""
        check(self._reach, (self._config, config), (self._secrets, secrets))

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """As `Transport.send`; a repetition finds what the first attempt did, and does the rest.

        A test looks for a ticket that is not there: it proves address, credential and project.
        """
        if message.type not in {DETECTED, REOPENED, RESOLVED, TEST_EVENT}:
            return SendResult(_OK, excerpt="nothing about a ticket")
        finding = _build_content(message)
        config = parse_stored(self._config, endpoint.config, self._reach)
        secrets = parse_stored(self._secrets, endpoint.secrets, self._reach)
        async with attempt_timeout():
            try:
                ticket = await _sync_ticket(self._tracker(client, at, config, secrets), message.type, finding)
            except TrackerError as error:
                return error.result
        return (
            SendResult(_OK, ticket_ref=ticket.ref, is_new_ticket=ticket.is_new) if ticket else SendResult(_OK)
        )


def _build_content(message: OutboundMessage) -> TicketContent:
    """The finding of an event.

    Raises:
        Rejected: the event is about several.
    """
    if message.digest_count != 1:
        raise DeliveryRejected("a digest has no ticket: it is about several findings")
    body, payload = message.body, message.body.get("payload")
    fields = payload if isinstance(payload, Mapping) else {}
    severity, check_id = fields.get("severity", "unknown"), fields.get("check_id", "finding")
    location = fields.get("url") or fields.get("asset_id") or ""
    return TicketContent(
        marker=f"runlane-{_NON_MARKER_CHARACTER.sub('', str(body.get('resourceId')))[:MAX_MARKER_ID]}",
        event_marker=f"runlane-event-{message.event_id}",
        since=f"{str(body.get('occurredAt'))[:_WHOLE_SECONDS]}Z",
        title=sanitize_text(f"[{severity}] {check_id} {location}", MAX_SUMMARY),
        text=format_message(message),
    )


async def _sync_ticket(tracker: Tracker, event_type: str, finding: TicketContent) -> Ticket | None:
    """Brings the finding's ticket to where the event leads; None if there is none."""
    ticket = await tracker.find(finding)
    if event_type == RESOLVED and ticket is not None and ticket.is_open:
        await tracker.close(ticket)
    if event_type in {DETECTED, REOPENED} and ticket is None:
        return await tracker.open(finding)
    if event_type == REOPENED and ticket is not None:
        await _say_it_is_back(tracker, ticket, finding)
    return ticket


async def _say_it_is_back(tracker: Tracker, ticket: Ticket, finding: TicketContent) -> None:
    # first the comment: an attempt that ends between the two is then repeated as a whole
    if not await tracker.has_comment(ticket, finding):
        await tracker.comment(ticket, finding)
    if not ticket.is_open:
        await tracker.reopen(ticket)


def format_code_block(lines: list[str]) -> str:
    """Lines as a block of code in Markdown: nothing in them is a mention, a link or the end of the block."""
    longest = max((len(run) for line in lines for run in _BACKTICKS.findall(line)), default=0)
    fence = "`" * max(3, longest + 1)
    return "\n".join((f"{fence}text", *lines, fence))
