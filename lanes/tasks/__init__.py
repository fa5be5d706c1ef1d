"""Background tasks that run in the same process as the lanes."""
