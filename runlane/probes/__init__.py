"""Probes: Runlane's own scan tools, which scan workers run in child processes.

They depend only on `runlane.tools` and `runlane.core`. Run one with `python -m runlane.probes.<name>`, or
from a forked process with `runlane.probes.programs.serve`.
"""
