"""The API for health checks and metrics."""
