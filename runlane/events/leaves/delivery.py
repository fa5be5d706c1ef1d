"""Branches of notifications, integrations, dead letters. What tells of a failed delivery stays inside."""

from typing import Final

from runlane.events.leaf import audited, transient
from runlane.events.payloads import delivery
from runlane.events.policy import Severity

_LETTERS: Final = "runlane.bus.dead_letters"
_NO_SENDING: Final = "a notification is a row for the console; what is sent outside is a delivery"
_TICKETS_FOLLOW: Final = "a ticket follows its finding, whose events say the same"
_NO_SYNC: Final = "nothing is read back from the systems outside"

_INTEGRATIONS: Final = "runlane.integrations.service"
_PUMPING: Final = "runlane.integrations.sender"


class Notification:
    """What people are told in the console."""

    __slots__ = ()
    created: Final = transient(
        "notification.created", delivery.NotificationPayload, Severity.NONE, "runlane.notifications.service"
    )
    sent: Final = transient(
        "notification.sent", delivery.NotificationPayload, Severity.NONE, why_reserved=_NO_SENDING
    )
    failed: Final = transient(
        "notification.failed", delivery.NotificationFailed, Severity.LOW, why_reserved=_NO_SENDING
    )


class _IntegrationSettings:
    __slots__ = ()
    updated: Final = audited(
        "integration.settings.updated",
        delivery.IntegrationSettingsUpdated,
        Severity.INFO,
        _INTEGRATIONS,
        is_outbound=True,
    )


class _IntegrationSync:
    __slots__ = ()
    completed: Final = transient(
        "integration.sync.completed", delivery.IntegrationSynced, Severity.NONE, why_reserved=_NO_SYNC
    )
    failed: Final = transient(
        "integration.sync.failed", delivery.IntegrationFailed, Severity.MEDIUM, is_outbound=True,
        why_reserved=_NO_SYNC,
    )  # fmt: skip


class _IntegrationDelivery:
    __slots__ = ()
    failed: Final = transient(
        "integration.delivery.failed", delivery.IntegrationDeliveryFailed, Severity.LOW, _PUMPING
    )


class _IntegrationEndpoint:
    __slots__ = ()
    disabled: Final = transient(
        "integration.endpoint.disabled", delivery.IntegrationFailed, Severity.HIGH, _PUMPING
    )
    recovered: Final = transient(
        "integration.endpoint.recovered", delivery.IntegrationPayload, Severity.INFO, _PUMPING
    )


class _IntegrationTicket:
    __slots__ = ()
    created: Final = transient(
        "integration.ticket.created", delivery.IntegrationTicket, Severity.INFO, _PUMPING, is_outbound=True
    )
    updated: Final = transient(
        "integration.ticket.updated", delivery.IntegrationTicket, Severity.NONE, why_reserved=_TICKETS_FOLLOW
    )
    closed: Final = transient(
        "integration.ticket.closed", delivery.IntegrationTicket, Severity.NONE, why_reserved=_TICKETS_FOLLOW
    )


class Integration:
    """Systems of others that are told."""

    __slots__ = ()
    connected: Final = audited(
        "integration.connected", delivery.IntegrationPayload, Severity.INFO, _INTEGRATIONS, is_outbound=True
    )
    disconnected: Final = audited(
        "integration.disconnected",
        delivery.IntegrationPayload,
        Severity.MEDIUM,
        _INTEGRATIONS,
        is_outbound=True,
    )
    settings: Final = _IntegrationSettings()
    sync: Final = _IntegrationSync()
    delivery: Final = _IntegrationDelivery()
    endpoint: Final = _IntegrationEndpoint()
    ticket: Final = _IntegrationTicket()


class DeadLetter:
    """Events that a sink could not handle."""

    __slots__ = ()
    created: Final = transient("dead_letter.created", delivery.DeadLetterCreated, Severity.MEDIUM, _LETTERS)
    redriven: Final = audited("dead_letter.redriven", delivery.DeadLetterRedriven, Severity.INFO, _LETTERS)
