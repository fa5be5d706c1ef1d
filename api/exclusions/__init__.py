"""The API for exclusions."""
