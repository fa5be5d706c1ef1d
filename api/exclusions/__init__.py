"""The API for scan exclusions."""
