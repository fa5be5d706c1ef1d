"""The event handlers (sinks), one for each consumer of the event stream."""
