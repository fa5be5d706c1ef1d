"""A gRPC proxy in front of Temporal that restricts each scan worker to its own queues and tasks."""
