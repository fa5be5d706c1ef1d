"""The protocol that scan workers call. Worker administration is in `api.workers`."""
