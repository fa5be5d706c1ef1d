"""Sweeps, data consistency checks and database health checks.

Most parts of a sweep consist of two functions. A `find_*` function returns a page of row ids, and a second
function repairs or deletes those rows. The second function checks each row again, so it is safe to repeat.

Terms:
    sweep: A scheduled list of recovery or cleanup tasks, called its parts.
"""
