"""Diagnostic checks behind `runlane doctor`."""
