"""Runlane scans your attack surface, follows each finding to its fix and runs your background tasks."""
