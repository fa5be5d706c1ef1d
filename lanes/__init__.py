"""The `runlane admin serve lanes` process, which runs the relays, the lanes and background tasks.

`runlane.bridge.bus` defines the terms.
"""

# Part of Runlane: runlane.cli.packages looks for this line.
