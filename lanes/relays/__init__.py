"""The relays, which forward rows from PostgreSQL: events to Redis, and commands to Temporal."""
