"""Temporal workflows. They hold only ids and cursors; PostgreSQL is authoritative for all job state.

Do not import anything here. The sandbox runs this file before each workflow module, and a module passed
through from here would escape its determinism checks.
"""
