"""The API for sources of hosts."""
