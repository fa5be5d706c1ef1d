"""The durable work queue. Handlers are written with `runlane_sdk`."""
