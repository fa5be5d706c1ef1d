"""The API for work items, which are the tasks in the background work queue."""
