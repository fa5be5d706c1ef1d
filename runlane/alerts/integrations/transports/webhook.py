"""Sending of messages to webhooks, as signed JSON. Source: Standard Webhooks."""

import re
from datetime import datetime
from typing import Annotated, Final

import orjson
from httpx2 import AsyncClient
from pydantic import AfterValidator, ConfigDict, Field, RootModel, StringConstraints, model_validator

from runlane.alerts.integrations.transports.config import BaseTransport, EndpointUrl, TransportConfig
from runlane.alerts.integrations.transports.http_requests import post_json
from runlane.alerts.integrations.transports.masking import find_sensitive_parts
from runlane.alerts.integrations.transports.transport import Endpoint, OutboundMessage, SendResult
from runlane.alerts.integrations.transports.webhook_signing import MalformedKey, sign_webhook
from runlane.clients.egress_policy import DeliveryRejected
from runlane.core import tracing

HEADER_PREFIX: Final = "header."
"""The secret `header.X-Api-Key` is the value of the header `X-Api-Key`."""

MAX_HEADERS: Final = 20

_HEADER: Final = re.compile(r"header\.[!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}")
_DENIED: Final = frozenset(
    {"host", "content-length", "content-type", "transfer-encoding", "connection", "keep-alive", "te"}
    | {"trailer", "upgrade", "expect", "accept-encoding", "user-agent"}
)
_DENIED_PREFIXES: Final = ("webhook-", "runlane-", "proxy-")


class WebhookConfig(TransportConfig):
    url: EndpointUrl


def _header_name(secret: str) -> str:
    if not _HEADER.fullmatch(secret):
        raise ValueError(
            "The name of a webhook secret must be 'header.' followed by an HTTP header name, such as "
            "'header.X-Api-Key'."
        )
    name = secret.removeprefix(HEADER_PREFIX).lower()
    if name in _DENIED or name.startswith(_DENIED_PREFIXES):
        raise ValueError(f"The header '{name}' is reserved and cannot be set.")
    return secret


HeaderName = Annotated[str, AfterValidator(_header_name)]
HeaderValue = Annotated[str, StringConstraints(pattern=r"^[!-~]([ -~]*[!-~])?$", max_length=4_096)]


class WebhookSecrets(RootModel[Annotated[dict[HeaderName, HeaderValue], Field(max_length=MAX_HEADERS)]]):
    """A webhook's custom request headers, which are stored as secrets because they may hold credentials."""

    model_config = ConfigDict(frozen=True, hide_input_in_errors=True)

    @model_validator(mode="after")
    def _reject_duplicates(self) -> WebhookSecrets:
        if len({name.lower() for name in self.root}) < len(self.root):
            raise ValueError("Header names must be unique, ignoring case.")
        return self


class WebhookTransport(BaseTransport[WebhookConfig, WebhookSecrets]):
    config_model = WebhookConfig
    secrets_model = WebhookSecrets

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """POST the message to the webhook's URL, with headers that carry a signature of the body."""
        config, secrets = self.parse_settings(endpoint)
        if not endpoint.signing_keys:
            raise DeliveryRejected("The webhook has no signing key. Rotate its key to create one.")
        body = orjson.dumps(message.body)
        headers = {name.removeprefix(HEADER_PREFIX): value for name, value in secrets.root.items()}
        headers["runlane-sequence"] = str(message.sequence)
        if traceparent := tracing.current_traceparent():
            headers = {name: value for name, value in headers.items() if name.lower() != "traceparent"}
            headers["traceparent"] = traceparent
        try:
            headers |= sign_webhook(endpoint.signing_keys, str(message.event_id), at, body)
        except MalformedKey as error:
            raise DeliveryRejected(str(error)) from error
        sensitive = (*secrets.root.values(), *endpoint.signing_keys, *find_sensitive_parts(config.url))
        response = await post_json(client, config.url, body, sensitive, **headers)
        return response.to_result(at)
