"""Schedules and event triggers that start runs."""
