"""Event transport: transactional outbox, Redis stream, checkpoints, dead letters and audit log.

Terms:
    relay: The task that publishes events from the outbox table to the Redis stream.
    lane: One consumer group of the stream, such as `audit`. Its sink handles the events.
    checkpoint: The sequence number up to which a lane has handled every event.
    dead letter: An event that a lane gave up on. A redrive passes it to that lane again; a purge deletes it.
"""
