"""The API for events, lanes and dead letters."""
