"""Event types for notifications, integrations and dead letters.

Events about failed deliveries are not sent to integrations, because sending them could fail too and cause an
endless loop.
"""

from typing import Final

from runlane.bridge.events.leaf import Branch, audited, transient
from runlane.bridge.events.payloads import delivery
from runlane.bridge.events.policy import Severity

_DLQ: Final = "runlane.bridge.bus.dead_letters"

_INTEGRATIONS: Final = "runlane.alerts.integrations.service"
_SENDER: Final = "runlane.alerts.integrations.sender"


class NotificationEvents(Branch):
    created: Final = transient(
        "notification.created",
        delivery.NotificationPayload,
        Severity.NONE,
        "runlane.alerts.notifications.service",
    )
    sent: Final = transient("notification.sent", delivery.IntegrationDelivered, Severity.NONE, _SENDER)
    failed: Final = transient(
        "notification.failed", delivery.IntegrationDeliveryFailed, Severity.LOW, _SENDER
    )


class _IntegrationSettings(Branch):
    updated: Final = audited(
        "integration.settings.updated",
        delivery.IntegrationSettingsUpdated,
        Severity.INFO,
        _INTEGRATIONS,
        outbound=True,
    )


class _IntegrationSync(Branch):
    completed: Final = transient(
        "integration.sync.completed", delivery.IntegrationDelivered, Severity.NONE, _SENDER
    )
    failed: Final = transient(
        "integration.sync.failed", delivery.IntegrationDeliveryFailed, Severity.MEDIUM, _SENDER
    )


class _IntegrationDelivery(Branch):
    failed: Final = transient(
        "integration.delivery.failed", delivery.IntegrationDeliveryFailed, Severity.LOW, _SENDER
    )


class _IntegrationEndpoint(Branch):
    disabled: Final = transient(
        "integration.endpoint.disabled", delivery.IntegrationFailed, Severity.HIGH, _SENDER
    )
    recovered: Final = transient(
        "integration.endpoint.recovered", delivery.IntegrationPayload, Severity.INFO, _SENDER
    )


class _IntegrationTicket(Branch):
    created: Final = transient(
        "integration.ticket.created", delivery.IntegrationTicket, Severity.INFO, _SENDER
    )
    updated: Final = transient(
        "integration.ticket.updated", delivery.IntegrationTicket, Severity.NONE, _SENDER
    )
    closed: Final = transient("integration.ticket.closed", delivery.IntegrationTicket, Severity.NONE, _SENDER)


class IntegrationEvents(Branch):
    connected: Final = audited(
        "integration.connected", delivery.IntegrationPayload, Severity.INFO, _INTEGRATIONS, outbound=True
    )
    disconnected: Final = audited(
        "integration.disconnected", delivery.IntegrationPayload, Severity.MEDIUM, _INTEGRATIONS, outbound=True
    )
    settings: Final = _IntegrationSettings()
    sync: Final = _IntegrationSync()
    delivery: Final = _IntegrationDelivery()
    endpoint: Final = _IntegrationEndpoint()
    ticket: Final = _IntegrationTicket()


class DeadLetterEvents(Branch):
    created: Final = transient("dead_letter.created", delivery.DeadLetterCreated, Severity.MEDIUM, _DLQ)
    redriven: Final = audited("dead_letter.redriven", delivery.DeadLetterRedriven, Severity.INFO, _DLQ)
