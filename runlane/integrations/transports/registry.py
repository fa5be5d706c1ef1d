"""One transport for each kind of endpoint."""

from collections.abc import Mapping

from runlane.integrations.model import IntegrationKind
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.integrations.transports.github import github_transport
from runlane.integrations.transports.jira import jira_transport
from runlane.integrations.transports.linear import linear_transport
from runlane.integrations.transports.slack import SlackTransport
from runlane.integrations.transports.telegram import TelegramTransport
from runlane.integrations.transports.transport import Transport
from runlane.integrations.transports.webhook import WebhookTransport


def build_transports(policy: EgressPolicy) -> Mapping[IntegrationKind, Transport]:
    """All transports of a process, under its rules of where endpoints may be."""
    return {
        IntegrationKind.WEBHOOK: WebhookTransport(policy),
        IntegrationKind.SLACK: SlackTransport(policy),
        IntegrationKind.TELEGRAM: TelegramTransport(policy),
        IntegrationKind.GITHUB: github_transport(policy),
        IntegrationKind.JIRA: jira_transport(policy),
        IntegrationKind.LINEAR: linear_transport(policy),
    }
