"""Consumer loops that read the event stream and call a sink."""
