"""Metrics, health checks and traces, shared by all server processes."""
