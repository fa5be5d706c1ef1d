"""Request and response models for integrations and their deliveries."""

import re
from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import AfterValidator, Field, SecretStr, StringConstraints

from api.schemas import (
    EventFilterRequest,
    EventFilterResponse,
    JsonObject,
    Printable,
    ReasonRequest,
    Timestamp,
)
from runlane.alerts.integrations.model import DeliveryState, IntegrationKind, Preset

MAX_SECRETS = 50
MAX_SECRET = 8_192
_UNSTORABLE = re.compile("[\x00\ud800-\udfff]")


def _reject_unstorable(secrets: dict[str, SecretStr]) -> dict[str, SecretStr]:
    if any(_UNSTORABLE.search(name + value.get_secret_value()) for name, value in secrets.items()):
        raise ValueError("Secrets must not contain NUL characters or unpaired surrogates.")
    return secrets


IntegrationName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, strip_whitespace=True)]
Secrets = Annotated[
    dict[
        Annotated[str, StringConstraints(max_length=100)], Annotated[SecretStr, Field(max_length=MAX_SECRET)]
    ],
    AfterValidator(_reject_unstorable),
    Field(max_length=MAX_SECRETS, description="Credentials by name, depending on the kind. Never returned."),
]
PresetChoice = Annotated[
    Preset | None,
    Field(
        description="Sets `types` and `min_severity`, unless you give them too. `urgent-findings` selects "
        "new high and critical findings."
    ),
]


class NewIntegration(ReasonRequest, EventFilterRequest):
    """An integration to create."""

    kind: IntegrationKind
    name: IntegrationName
    config: JsonObject = Field(
        default_factory=dict,
        description="Settings, depending on the kind.",
        examples=[{"url": "https://hooks.test/in"}],
    )
    secrets: Secrets = Field(default_factory=dict)
    preset: PresetChoice = None
    is_ordered: bool = Field(
        default=False,
        description="Deliver one event at a time in bus order. A failing delivery blocks later ones.",
    )


class IntegrationPatch(EventFilterRequest):
    """Changes to an integration. Omitted fields are kept; `secrets` replaces all secrets."""

    name: IntegrationName | None = None
    config: JsonObject | None = None
    secrets: Secrets | None = None
    preset: PresetChoice = None
    is_ordered: bool | None = None


class Integration(EventFilterResponse):
    """An integration, and whether recent deliveries to it have succeeded."""

    id: UUID
    kind: IntegrationKind
    name: str
    config: JsonObject
    is_ordered: bool
    status: str = Field(description="Either `active` or `disabled`.")
    disabled_reason: str | None = Field(
        description="`manual`: disabled by a user. `gone`: endpoint removed. `failing`: repeated errors."
    )
    version: int = Field(description="Increases with every change. Also returned as the `ETag`.")
    created_by: str | None
    created_at: datetime
    failures: int = Field(description="The number of consecutive failed attempts.")
    failing_since: datetime | None
    delivered_at: datetime | None = Field(description="The time of the last successful delivery.")
    is_probing: bool = Field(description="True after re-enabling, until a delivery succeeds.")
    paused_until: datetime | None = Field(description="The end of the pause after repeated failures.")
    held_until: datetime | None = Field(
        description="No deliveries are sent before this time, due to `Retry-After` or unreadable secrets."
    )
    polled_at: datetime | None = Field(description="The time up to which a tracker's changes have been read.")
    poll_error: str | None = Field(description="Why a tracker's changes cannot be read at present.")


class IntegrationWithKey(Integration):
    """An integration, together with the newly generated key that signs its webhook requests."""

    signing_key: str | None = Field(description="Returned only once. Null unless the kind is `webhook`.")


class ReplayRequest(ReasonRequest):
    """A filter that selects past deliveries to send to an integration again."""

    since: Timestamp = Field(description="Replay up to 1,000 deliveries created since this time.")
    state: DeliveryState | None = Field(default=None, description="Replay only deliveries in this state.")


class BackfillRequest(ReasonRequest, EventFilterRequest):
    """A request to send an integration the events that occurred before it was created."""

    since: Timestamp = Field(description="Deliver up to 1,000 events that occurred since this time.")
    until: Timestamp | None = Field(default=None, description="Defaults to the integration's creation time.")
