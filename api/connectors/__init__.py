"""The API for connectors."""
