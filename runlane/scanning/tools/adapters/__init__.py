"""Adapters for external scanner programs. `runlane.scanning.catalog` finds the tools that they declare."""
