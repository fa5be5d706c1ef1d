"""One transport for each kind of endpoint."""

from collections.abc import Mapping

from runlane.integrations.model import Kind
from runlane.integrations.transports.egress_policy import Reach
from runlane.integrations.transports.github import github_transport
from runlane.integrations.transports.jira import jira_transport
from runlane.integrations.transports.linear import linear_transport
from runlane.integrations.transports.slack import SlackTransport
from runlane.integrations.transports.telegram import TelegramTransport
from runlane.integrations.transports.transport import Transport
from runlane.integrations.transports.webhook import WebhookTransport


def transports(reach: Reach) -> Mapping[Kind, Transport]:
    """All transports of a process, under its rules of where endpoints may be."""
    return {
        Kind.WEBHOOK: WebhookTransport(reach),
        Kind.SLACK: SlackTransport(reach),
        Kind.TELEGRAM: TelegramTransport(reach),
        Kind.GITHUB: github_transport(reach),
        Kind.JIRA: jira_transport(reach),
        Kind.LINEAR: linear_transport(reach),
    }
