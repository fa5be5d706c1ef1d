"""Relays from PostgreSQL: events to Redis, and commands to Temporal."""
