"""The API for job limits and rate limits."""
