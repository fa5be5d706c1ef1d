"""Daily statistics and inventory summaries."""
