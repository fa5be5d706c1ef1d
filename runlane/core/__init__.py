"""Basic modules that need no database or network library: errors, names, back-off and validation."""
