"""Background tasks of the lanes process."""
