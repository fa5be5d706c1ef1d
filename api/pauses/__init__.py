"""The API for dispatch pauses."""
