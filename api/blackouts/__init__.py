"""The API for blackout windows, which are periods during which scan jobs do not start."""
