"""Payloads of notification, integration and dead letter events."""

from uuid import UUID

from runlane.bridge.events.payloads.base import Count, ErrorName, ErrorText, Payload, Text


class NotificationPayload(Payload):
    """A notification to a user. `cause` is the type of the event that the notification is about."""

    notification_id: UUID
    cause: Text


class IntegrationPayload(Payload):
    """An integration was connected or disconnected, or works again after failures.

    `kind` is the type of integration, such as `webhook` or `slack`.
    """

    integration_id: UUID
    kind: Text
    name: Text


class IntegrationSettingsUpdated(IntegrationPayload):
    """An integration's settings changed. `changes` lists the changed fields."""

    changes: tuple[Text, ...]


class IntegrationDelivered(IntegrationPayload):
    """An event was delivered to an integration. `cause` is the type of the delivered event.

    Runlane also uses this payload when it syncs a source, which is a system that lists your hosts, such as a
    DNS provider. Then `integration_id` is the source's id, `delivery_id` is the id of the work item that ran
    the sync, and `cause` is `sync_source`.
    """

    delivery_id: UUID
    cause: Text


class IntegrationFailed(IntegrationPayload):
    """Errors caused an integration to be disabled."""

    error: ErrorText | None


class IntegrationDeliveryFailed(IntegrationFailed):
    """Delivery of an event to an integration failed permanently. `cause` is that event's type.

    Runlane also uses this payload when it fails to sync a source, which is a system that lists your hosts,
    such as a DNS provider. Then `integration_id` is the source's id, `delivery_id` is the id of the work item
    that ran the sync, and `cause` is `sync_source`.

    If Runlane cannot read the ticket changes from an issue tracker, `cause` is `sync_tickets`, and
    `delivery_id` is the id of the work item that tried to read the changes.
    """

    delivery_id: UUID
    cause: Text


class IntegrationTicket(IntegrationPayload):
    """Runlane created, updated or closed a ticket in an external issue tracker.

    `reference` is the ticket's identifier in that tracker.
    """

    reference: Text
    vulnerability_id: UUID | None


class DeadLetterCreated(Payload):
    """A lane (a consumer of the event stream) failed repeatedly to handle an event, and set it aside.

    The stored event is called a dead letter. `event_id`, `event_type` and `sequence` identify the event.
    """

    letter_id: UUID
    lane: str
    event_id: UUID
    event_type: str
    sequence: Count
    attempts: Count
    error_type: ErrorName


class DeadLetterRedriven(Payload):
    """On request, a lane tried again to handle a dead letter, which is an event that it had set aside.

    `has_succeeded` says whether this retry succeeded. If the retry failed, the dead letter stays open.
    """

    letter_id: UUID
    lane: str
    event_id: UUID
    event_type: str
    sequence: Count
    has_succeeded: bool
    error_type: ErrorName
