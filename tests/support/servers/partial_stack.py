"""The environment of a stack that starts only some of its servers."""

from runlane.local.embedded.urls import EXTERNAL_VARIABLES
from tests.support.servers.sources import stack_environment


def with_servers(*embedded: str) -> dict[str, str]:
    """Return the environment for a stack whose other servers are external, and are never contacted."""
    external = [
        name for server, names in EXTERNAL_VARIABLES.items() if server not in embedded for name in names
    ]
    return stack_environment() | dict.fromkeys(external, "unused")
