"""The life of a stored finding: its locations, rechecks, triage and status."""
