"""The interface for sending a message to an external service, such as a webhook or an issue tracker.

A transport makes a single attempt and reports the response. `runlane.alerts.integrations.model` decides
whether and when to retry.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Protocol
from uuid import UUID

from httpx2 import AsyncClient

from runlane.alerts.integrations.model import IntegrationKind, KnownTicket, Ticket
from runlane.alerts.messages.model import Message
from runlane.core.errors import Refused, Unavailable

MAX_RESPONSE_BYTES: Final = 64 * 1024
MAX_EXCERPT: Final = 2_048
"""The number of characters of a response that are stored, after redaction."""


class EndpointUnreachable(Unavailable):
    """The endpoint did not respond. A retry may succeed."""

    default_code = "integration.unreachable"


class EndpointGone(Refused):
    """The endpoint reported that it no longer exists, so its integration must be disabled.

    `excerpt` is the start of the response body. It is kept out of the error message, because some users have
    permission to read error messages but not response bodies.
    """

    default_code = "integration.gone"

    def __init__(self, detail: str, *, excerpt: str = "") -> None:
        super().__init__(detail)
        self.excerpt = excerpt


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An external service to send messages to, such as a webhook.

    `signing_keys` lists the newest key first. It has several keys while an old one is being replaced.
    """

    kind: IntegrationKind
    config: Mapping[str, object]
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    signing_keys: tuple[str, ...] = field(default=(), repr=False)


@dataclass(frozen=True, slots=True)
class OutboundMessage:
    """A notice of an event, to be sent to an external service such as a webhook.

    `event_id` and `body` are the same on every attempt. `sequence` is the event's sequence number. If the
    message summarizes several events, `digest_count` says how many.
    """

    event_id: UUID
    type: str
    body: Mapping[str, Any]
    sequence: int = 0
    digest_count: int = 1
    text: Message = field(default_factory=Message)
    """The event in words. Empty for webhooks, which send `body`."""
    known: KnownTicket | None = None
    """Set if the integration is a tracker."""


@dataclass(frozen=True, slots=True)
class SendResult:
    """An external service's response to a message.

    `status` is the HTTP status. Some services answer 200 and report an error in the body; `status` is then
    the HTTP status that best describes that error. `excerpt` is the start of the body, with secrets masked.
    `ticket` is the finding's ticket in an issue tracker, after the change.
    """

    status: int
    retry_after_s: float | None = None
    excerpt: str = ""
    ticket: Ticket | None = None
    is_new_ticket: bool = False
    """Whether this attempt or an earlier one created the ticket for this event."""
    error: str | None = None
    """What went wrong, if `status` does not say it."""


class Transport(Protocol):
    """A sender of messages to one kind of external service, such as webhooks or Jira."""

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        """Validate an integration's settings and secrets. Pass `secrets=None` to validate only the settings.

        Raises:
            Invalid: `integration.config`, with all errors keyed by field path.
        """

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """Make one attempt to send a message to an integration's endpoint. `at` is the time of the attempt.

        Raises:
            EndpointUnreachable: There was no usable response.
            DeliveryRejected: The message cannot be delivered, for example to a forbidden address.
            EndpointGone: The endpoint reported that it no longer exists.
        """
