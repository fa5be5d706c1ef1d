"""The API for rate limits."""
