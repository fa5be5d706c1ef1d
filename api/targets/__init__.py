"""The API for targets and target groups."""
