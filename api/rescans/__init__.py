"""Rescans of hosts and retests of findings."""
