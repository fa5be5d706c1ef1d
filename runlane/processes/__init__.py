"""Entry points of the Temporal workers, the queue worker and the gateway."""
