"""Chaos tests: random fault injection under load."""
