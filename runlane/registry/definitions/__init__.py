"""Definitions and connectors.

Terms:
    definition: A graph of steps, each of which runs one tool.
    connector: A tool that a manifest describes: a container image or a worker's local command.
"""
