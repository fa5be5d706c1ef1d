"""Workflow definitions, config profiles and registered connectors."""
