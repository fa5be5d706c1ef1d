"""Connectors: scan tools that are packaged as container images and described by a manifest.

The server validates a manifest when it is added. The worker validates it again before running the image.
"""

from runlane.scanning.tools.connectors.manifest import (
    MAX_SOURCE_BYTES,
    Connector,
    ConnectorNetwork,
    Limits,
    Manifest,
    load_manifest,
    read_manifest,
)

__all__ = [
    "MAX_SOURCE_BYTES",
    "Connector",
    "ConnectorNetwork",
    "Limits",
    "Manifest",
    "load_manifest",
    "read_manifest",
]
