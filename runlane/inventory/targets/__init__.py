"""Scan targets and internal networks."""
