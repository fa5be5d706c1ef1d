"""The API for runs and their steps."""
