"""A small network of real servers on loopback addresses, with a manifest of the expected scan results.

`scenario` and `sites` describe the network with the types in `model`. The servers (`nameserver`, `listeners`)
and the manifest (`expectations`) use the same pure functions, so they always agree.
Start a lab with `server.Lab.open` or `python -m runlane.local.lab`.
"""
