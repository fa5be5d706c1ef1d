"""The durable work queue. Handlers are written with `runlane_sdk`.

Terms:
    work item: One unit of background work. Its kind gives it a payload schema and a handler.
    queue: The name under which items wait, such as `emails`. The database stores it as `lane`.
    claim lane: A group of a worker's slots. `extraction` is reserved for the advisory pipeline's queue of
        that name, and `general` serves every queue.
    follow-up: An item that a handler enqueues.
    dead letter: The record of an item's permanent failure.
"""
