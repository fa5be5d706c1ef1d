"""The API for blackout windows."""
