"""The API for projects, which are named sets of assets selected by rules."""
