"""Temporal activities, such as those that manage runs and save their results."""
