"""Building blocks without I/O libraries: errors, names, retry back-off and validation."""
