"""The API for the advisory knowledge base."""
