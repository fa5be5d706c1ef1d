"""Matching of advisories against the software that scans have found."""
