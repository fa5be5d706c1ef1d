"""The transport of chat services that take messages at a secret URL: Slack, Teams and Discord."""

from collections.abc import Callable, Collection
from datetime import datetime

import orjson
from httpx2 import AsyncClient

from runlane.alerts.integrations.transports.config import BaseTransport, EndpointUrl, TransportConfig
from runlane.alerts.integrations.transports.http_requests import post_json
from runlane.alerts.integrations.transports.masking import find_sensitive_parts
from runlane.alerts.integrations.transports.transport import (
    Endpoint,
    EndpointGone,
    OutboundMessage,
    SendResult,
)
from runlane.alerts.messages.model import Message
from runlane.clients.egress_policy import EgressPolicy


class ChatSecrets(TransportConfig):
    """The incoming webhook's URL, which selects the channel and is itself the credential."""

    url: EndpointUrl


class ChatWebhookTransport(BaseTransport[TransportConfig, ChatSecrets]):
    """Posts the JSON that `render` builds. `gone_errors` are the service's words for a removed webhook."""

    config_model = TransportConfig
    secrets_model = ChatSecrets

    def __init__(
        self, policy: EgressPolicy, render: Callable[[Message], object], gone_errors: Collection[str] = ()
    ) -> None:
        super().__init__(policy)
        self._render = render
        self._gone_errors = gone_errors

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """Post a message. Chats do not deduplicate, so a retry after a lost response posts it twice."""
        url = self.parse_settings(endpoint)[1].url
        body = orjson.dumps(self._render(message.text))
        response = await post_json(client, url, body, (url, *find_sensitive_parts(url)))
        for error in self._gone_errors:
            if not response.is_success and error.encode() in response.body[:200]:
                raise EndpointGone(
                    f"{endpoint.kind.capitalize()} responded with '{error}', so this webhook can no longer "
                    "be used. Give the integration a new webhook URL."
                )
        return response.to_result(at)
