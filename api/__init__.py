"""The HTTP interface: REST under `/v1`, with one package per resource."""

# Part of Runlane: runlane.cli.packages looks for this line.
