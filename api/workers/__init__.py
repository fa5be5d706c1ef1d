"""The API for scan worker administration."""
