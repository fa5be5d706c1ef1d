"""The web console: server-rendered pages over the same handlers and domain functions as the REST API."""
