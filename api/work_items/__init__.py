"""The API for work items."""
