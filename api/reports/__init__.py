"""The API for reports and run comparisons."""
