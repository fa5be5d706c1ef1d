"""The API for secrets."""
