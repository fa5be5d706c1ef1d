"""The `runlane admin serve lanes` process, which publishes and consumes events and runs background tasks.

A lane is one consumer of the event stream, such as the one that writes the audit log.
"""

# Part of Runlane: runlane.cli.packages looks for this line.
