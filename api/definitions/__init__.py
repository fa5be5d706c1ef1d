"""The API for scan definitions and configuration profiles."""
