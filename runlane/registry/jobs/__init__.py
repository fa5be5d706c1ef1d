"""The job pipeline: creating, dispatching and claiming jobs, then storing and merging their results."""
