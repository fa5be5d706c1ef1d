"""The event handler (sink) of each event consumer (lane)."""
