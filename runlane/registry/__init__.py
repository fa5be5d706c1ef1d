"""The scan job registry."""
