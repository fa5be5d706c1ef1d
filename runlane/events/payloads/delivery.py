"""Payloads of notification, integration and dead letter events."""

from uuid import UUID

from runlane.events.payloads.base import Count, ErrorText, Payload, Text


class NotificationPayload(Payload):
    """A notification about an event. `cause` is that event's type."""

    notification_id: UUID
    cause: Text


class IntegrationPayload(Payload):
    """The integration that an event refers to. `kind` is, for example, `webhook` or `slack`."""

    integration_id: UUID
    kind: Text
    name: Text


class IntegrationSettingsUpdated(IntegrationPayload):
    """An integration's settings changed. `changes` lists the changed fields."""

    changes: tuple[Text, ...]


class IntegrationDelivered(IntegrationPayload):
    """An external system accepted an event. `cause` is that event's type."""

    delivery_id: UUID
    cause: Text


class IntegrationFailed(IntegrationPayload):
    """An integration failed or was disabled because of errors."""

    error: ErrorText | None


class IntegrationDeliveryFailed(IntegrationFailed):
    """Delivery of an event failed permanently. `cause` is that event's type."""

    delivery_id: UUID
    cause: Text


class IntegrationTicket(IntegrationPayload):
    """A ticket in an external tracker. `reference` is its identifier there."""

    reference: Text
    vulnerability_id: UUID | None


class DeadLetterCreated(Payload):
    """A lane (event consumer) gave up on an event after repeated failures and stored it as a dead letter."""

    letter_id: UUID
    lane: str
    event_id: UUID
    event_type: str
    sequence: Count
    attempts: Count
    error: ErrorText


class DeadLetterRedriven(Payload):
    """A lane (event consumer) retried a dead letter, successfully or not."""

    letter_id: UUID
    lane: str
    event_id: UUID
    event_type: str
    sequence: Count
    has_succeeded: bool
    error: ErrorText | None
