"""Command-line and JSON Lines helpers shared by the adapters for ProjectDiscovery programs."""

import json
from typing import Final

from runlane.tools.adapters.adapter import GIB, Program, ToolContext
from runlane.tools.adapters.options import ToolOptions
from runlane.tools.addresses import METADATA

GO_ADDRESS_SPACE: Final = 16 * GIB
"""The Go runtime reserves far more virtual memory than it uses."""

DENIED_NETWORKS: Final = ",".join(str(network) for network in METADATA)
"""Cloud metadata networks, as a deny list argument."""

_CONFIG: Final = "config.yaml"


def program(name: str) -> Program:
    """Describe a ProjectDiscovery program. The version check rejects other programs with the same name."""
    return Program(
        name, (name, "-version", "-disable-update-check"), r"(?:Current|Nuclei Engine) [Vv]ersion: v?(\S+)"
    )


def header_files(
    options: ToolOptions, flag: str, context: ToolContext
) -> tuple[tuple[str, ...], dict[str, bytes]]:
    """Return the arguments and files that pass the step's headers to the program's option `flag`.

    Headers can contain credentials and arguments are visible to all users, so they go in a private
    configuration file. The programs expect YAML, of which JSON is a subset.
    """
    headers = options.headers("headers")
    if not headers:
        return (), {}
    lines = [f"{name}: {value}" for name, value in headers.items()]
    return ("-config", f"{context.folder}/{_CONFIG}"), {_CONFIG: json.dumps({flag: lines}).encode()}


def resolver_arguments(options: ToolOptions) -> tuple[str, ...]:
    return () if options.resolver is None else ("-resolvers", options.resolver)
