"""The web console: server-rendered HTML pages that call the same functions as the REST API."""
