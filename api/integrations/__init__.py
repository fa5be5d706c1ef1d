"""The API for integrations and their deliveries."""
