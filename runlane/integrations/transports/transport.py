"""The transport interface: send one message to one endpoint, once, and report the response.

`runlane.integrations.model` classifies the response and decides when to retry.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Protocol
from uuid import UUID

from httpx2 import AsyncClient

from runlane.core.errors import Refused, Unavailable
from runlane.integrations.model import IntegrationKind

CONNECT_TIMEOUT_S: Final = 5.0
ATTEMPT_TIMEOUT_S: Final = 15.0
MAX_RESPONSE_BYTES: Final = 64 * 1024
MAX_EXCERPT: Final = 2_048
"""The number of characters of a response that are stored, after redaction."""


class EndpointUnreachable(Unavailable):
    """The endpoint did not respond. A retry may succeed."""

    default_code = "integration.unreachable"


class DeliveryRejected(Refused):
    """The endpoint or the SSRF guard rejected the message. A retry will not help."""

    default_code = "integration.rejected"


class EndpointGone(Refused):
    """An error for an integration whose endpoint says that it no longer exists, so it must be disabled.

    `excerpt` is the start of the response body. It is kept out of the error message because some users who
    can see the message may not see response bodies.
    """

    default_code = "integration.gone"

    def __init__(self, detail: str, *, excerpt: str = "") -> None:
        super().__init__(detail)
        self.excerpt = excerpt


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A delivery destination. `signing_keys` are ordered newest first; there are several during rotation."""

    kind: IntegrationKind
    config: Mapping[str, object]
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    signing_keys: tuple[str, ...] = field(default=(), repr=False)


@dataclass(frozen=True, slots=True)
class OutboundMessage:
    """A message to send. `event_id` and `body` are the same on every attempt.

    `sequence` is the event's sequence number, and `digest_count` is the number of events that the message
    summarizes.
    """

    event_id: UUID
    type: str
    body: Mapping[str, object]
    sequence: int = 0
    digest_count: int = 1


@dataclass(frozen=True, slots=True)
class SendResult:
    """An endpoint's response. If a service reports an error in the body, `status` is its HTTP equivalent.

    `excerpt` is the redacted start of the body, and `ticket_ref` is the URL or key of the finding's ticket.
    """

    status: int
    retry_after_s: float | None = None
    excerpt: str = ""
    ticket_ref: str | None = None
    is_new_ticket: bool = False
    """Whether this attempt or an earlier one created the ticket for this event."""


class Transport(Protocol):
    """A sender for one kind of integration."""

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        """Validate an integration's settings. If `secrets` is None, the stored secrets are not checked.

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
