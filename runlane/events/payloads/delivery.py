"""Payloads of notifications, integrations and dead letters; `runlane.events.payloads.scanning` says the rules."""

from uuid import UUID

from runlane.events.payloads.base import Count, ErrorText, Payload, Text


class NotificationPayload(Payload):
    """What every event of a notification says. `cause`: the type of the event that it is about."""

    notification_id: UUID
    cause: Text


class NotificationFailed(NotificationPayload):
    """A notification could not be shown or sent."""

    error: ErrorText


class IntegrationPayload(Payload):
    """What every event of an integration says. `kind`: webhook, slack …"""

    integration_id: UUID
    kind: Text
    name: Text


class IntegrationSettingsUpdated(IntegrationPayload):
    """An integration is told something else. `changes`: the names of what was changed."""

    changes: tuple[Text, ...]


class IntegrationSynced(IntegrationPayload):
    """What another system knows was compared with what is known here."""

    records: Count


class IntegrationFailed(IntegrationPayload):
    """An integration does not do what it should."""

    error: ErrorText | None


class IntegrationDeliveryFailed(IntegrationFailed):
    """One event could not be delivered, for good. `cause`: its type."""

    delivery_id: UUID
    cause: Text


class IntegrationTicket(IntegrationPayload):
    """What every event of a ticket in another system says. `reference`: what it is called there."""

    reference: Text
    vulnerability_id: UUID | None


class DeadLetterCreated(Payload):
    """A lane has given an event up."""

    letter_id: UUID
    lane: str
    event_id: UUID
    event_type: str
    sequence: Count
    attempts: Count
    error: ErrorText


class DeadLetterRedriven(Payload):
    """The lane of a dead letter has handled it once more, or failed to."""

    letter_id: UUID
    lane: str
    event_id: UUID
    event_type: str
    sequence: Count
    has_succeeded: bool
    error: ErrorText | None
