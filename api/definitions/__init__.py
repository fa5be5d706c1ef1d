"""The API for workflow definitions."""
