"""Temporal activities, such as those that manage runs and save their results."""

# Part of Runlane: runlane.cli.packages looks for this line.
