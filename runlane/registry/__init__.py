"""The job registry: the engine for workflows and scans, and the records of their runs and jobs.

Terms:
    asset: A host name or address that belongs to a target.
    toolset: Tools that a worker offers together.
    batch: Jobs that are dispatched to a worker together. It occupies one of the worker's slots.
    stage, merge: Store a job's raw result; apply it to the inventory.
    shard: A child workflow that dispatches part of a large step.
    nudge: A signal that makes a workflow reload its state from the database.
    incarnation: One start of a worker process.
"""
