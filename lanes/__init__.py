"""The lanes process: the outbox and command relays, the event consumers and background tasks."""
