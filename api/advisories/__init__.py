"""The API for the advisory store."""
