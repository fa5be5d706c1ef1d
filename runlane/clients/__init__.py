"""Clients of Temporal, the object store and outside HTTP services."""
