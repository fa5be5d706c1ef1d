"""Routes for the knowledge base and exposures."""
