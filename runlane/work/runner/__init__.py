"""The processes of a worker that run handlers of work items, and what keeps the items theirs meanwhile."""
