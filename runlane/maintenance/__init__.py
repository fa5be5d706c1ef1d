"""Periodic maintenance jobs (sweeps), data invariants and database health checks.

Most maintenance tasks pair a `find_*` function, which returns a page of ids after a cursor, with a function
that changes those rows. The change rechecks the condition, which makes sweeps idempotent.
"""
