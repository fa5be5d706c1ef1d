"""The HTTP API that scan workers call. The routes for administering workers are in `api.workers`."""
