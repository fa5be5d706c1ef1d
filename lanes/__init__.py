"""The `runlane admin serve lanes` process, which runs the relays, the lanes and background tasks.

`runlane.bridge.bus` defines the terms.
"""
