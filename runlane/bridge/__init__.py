"""The event bridge: the catalog of events, and the outbox and stream that carry them to the lanes."""
