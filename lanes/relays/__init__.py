"""Tasks that forward rows from PostgreSQL: events to Redis, and workflow requests to Temporal."""
