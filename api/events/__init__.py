"""The API for events, event consumers (lanes) and events that could not be handled (dead letters)."""
