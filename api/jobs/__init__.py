"""The API for jobs, their results, pending reasons and bulk operations."""
