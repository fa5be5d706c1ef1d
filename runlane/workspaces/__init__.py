"""Tenants with their API keys and secrets."""
