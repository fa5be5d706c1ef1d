"""Event transport: transactional outbox, Redis stream, checkpoints, dead letters and audit log."""
