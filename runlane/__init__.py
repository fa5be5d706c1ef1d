"""Runlane is a durable job registry, event bridge and work queue on Temporal,
which runs attack-surface scans and your own workflows.
"""
