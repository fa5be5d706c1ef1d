"""What Runlane's own queue worker needs for the built-in tasks. An application's worker never imports it."""

from runlane.alerts.integrations.ticket_sync.sync import TicketSyncer
from runlane.clients.egress_policy import EgressPolicy
from runlane.core.crypto import Keyring
from runlane.inventory.sources.sync import SourceSyncer
from runlane.knowledge import worker as knowledge
from runlane.knowledge.feeds.loader import FeedLoader
from runlane.settings import Settings
from runlane.work.functions import WorkerFunctions


def build_functions(settings: Settings) -> WorkerFunctions:
    """Return the functions, such as database writes, that the worker runs on behalf of built-in handlers."""
    functions = WorkerFunctions()
    policy = EgressPolicy.from_settings(
        settings.outbound_allowed_networks, settings.platform_urls, settings.outbound_proxy_hosts
    )
    knowledge.register(functions, policy, settings.llm, settings.outbound_ca_file)
    FeedLoader(settings.state_dir / "feed-downloads", policy, settings.outbound_ca_file).register(functions)
    keyring = Keyring.from_passphrases(settings.secret_key_texts)
    SourceSyncer(keyring, policy, settings.outbound_ca_file).register(functions)
    TicketSyncer(keyring, policy, settings.outbound_ca_file).register(functions)
    return functions
