"""The API for projects, which are named sets of hosts selected by rules."""
