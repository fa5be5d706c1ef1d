"""The API for cancelling or rerunning many runs at once."""
