"""The API for jobs, their results, the reasons why they are waiting, and bulk operations."""
