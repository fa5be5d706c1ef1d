"""The API for scan definitions."""
