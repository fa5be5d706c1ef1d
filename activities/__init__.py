"""Temporal activities of the core and result workers."""
