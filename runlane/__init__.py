"""Runlane scans your attack surface and follows each finding to its fix."""
