"""The process in which a queue worker runs handlers. Not part of the public API."""
