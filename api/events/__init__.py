"""The API for events, their consumers (lanes) and the events that consumers failed on (dead letters)."""
