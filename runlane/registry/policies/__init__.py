"""Restrictions on scanning: pauses, limits, blackout windows and exclusions."""
