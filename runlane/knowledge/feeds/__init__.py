"""Public vulnerability feeds, which are stored once for all workspaces.

`service` queues one `sync_feed` work item at a time. Its handler parses records with `files` and `formats`.
`loader` runs in the queue worker, where it downloads the files and stores the records.
"""
