"""Temporal workflows. They hold only ids and cursors; PostgreSQL is authoritative for all job state.

Keep this file free of imports. Temporal's sandbox runs it before each workflow module, so an import here
could let a module bypass the sandbox's determinism checks.
"""

# Part of Runlane: runlane.cli.packages looks for this line.
