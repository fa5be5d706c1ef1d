"""Probes: Runlane's own scan tools, which scan workers run in child processes.

They depend only on `runlane.scanning.tools` and `runlane.core`. Run one with `python -m
runlane.scanning.probes.<name>`, or from a forked process with `runlane.scanning.probes.programs.serve`.
"""
