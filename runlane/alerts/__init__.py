"""Alerts: the wording of events, and their delivery to people and to other systems."""
