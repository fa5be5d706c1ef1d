"""Periodic maintenance jobs (sweeps), data consistency checks and database health checks.

Most maintenance tasks consist of two functions. A `find_*` function returns a page of row ids, and a second
function repairs or deletes those rows. The second function checks each row again, so it is safe to repeat.
"""
