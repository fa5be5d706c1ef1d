"""The API for statistics and summaries."""
