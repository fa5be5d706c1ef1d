"""Temporal workflows. They hold only ids and cursors; PostgreSQL is authoritative for all job state.

Users' workflows are not here. The SDK compiles each to a definition, and `workflows.run` carries out all of
them. `examples/` has some.

Keep this file free of imports. Temporal's sandbox runs it before each workflow module, so an import here
could let a module bypass the sandbox's determinism checks.
"""
