"""The API for the advisory knowledge base and for exposures (services that run a vulnerable version)."""
