"""The Model Context Protocol endpoint, which exposes work queue operations as tools for agents."""
