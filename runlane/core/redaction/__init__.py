"""Removal of credentials from events, logs and command lines."""
