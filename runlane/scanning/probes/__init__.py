"""Probes: Runlane's own scan tools, which scan workers run in child processes.

Run one with `python -m runlane.scanning.probes NAME`, or from a forked process with `programs.serve`.
"""
