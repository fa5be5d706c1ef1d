"""Temporal activities, such as those that manage scan runs and save their results."""
