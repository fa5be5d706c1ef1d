"""The mapping from each kind of integration, such as Slack, to the class that sends its messages."""

from collections.abc import Mapping

from runlane.integrations.model import IntegrationKind
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.integrations.transports.github import GithubConfig, GithubSecrets, GithubTracker
from runlane.integrations.transports.jira import JiraConfig, JiraSecrets, JiraTracker
from runlane.integrations.transports.linear import LinearConfig, LinearSecrets, LinearTracker
from runlane.integrations.transports.slack import SlackTransport
from runlane.integrations.transports.telegram import TelegramTransport
from runlane.integrations.transports.tickets import TicketTransport
from runlane.integrations.transports.transport import Transport
from runlane.integrations.transports.webhook import WebhookTransport


def build_transports(policy: EgressPolicy) -> Mapping[IntegrationKind, Transport]:
    return {
        IntegrationKind.WEBHOOK: WebhookTransport(policy),
        IntegrationKind.SLACK: SlackTransport(policy),
        IntegrationKind.TELEGRAM: TelegramTransport(policy),
        IntegrationKind.GITHUB: TicketTransport(policy, GithubConfig, GithubSecrets, GithubTracker),
        IntegrationKind.JIRA: TicketTransport(policy, JiraConfig, JiraSecrets, JiraTracker),
        IntegrationKind.LINEAR: TicketTransport(policy, LinearConfig, LinearSecrets, LinearTracker),
    }
