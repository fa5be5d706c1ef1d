"""The loops that read the event stream and pass its events to a sink."""
