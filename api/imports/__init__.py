"""Imports of scanner output files."""
