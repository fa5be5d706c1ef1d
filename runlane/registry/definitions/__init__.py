"""Scan definitions, named sets of tool options (config profiles) and containerized tools (connectors)."""
