"""The API for scan definitions and config profiles."""
