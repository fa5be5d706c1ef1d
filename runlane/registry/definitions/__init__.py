"""Scan definitions and connectors.

Terms:
    definition: A graph of steps, each of which runs one tool.
    connector: A tool that is packaged as a container image.
"""
