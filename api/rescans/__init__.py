"""Rescans of assets and retests of findings."""
