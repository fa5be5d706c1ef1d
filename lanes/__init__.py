"""The `lanes` process, which runs the event consumers (lanes), the outbox relays and background tasks."""
