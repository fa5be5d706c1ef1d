"""The API for targets."""
