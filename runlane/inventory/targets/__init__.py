"""Scan targets, target groups and internal networks."""
