"""The queue worker's runtime: handler processes, lease renewal and batched result writing."""
