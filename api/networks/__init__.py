"""The API for internal networks."""
