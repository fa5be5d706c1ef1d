"""Alembic migrations, shipped in the wheel."""

# Part of Runlane: runlane.cli.packages looks for this line.
