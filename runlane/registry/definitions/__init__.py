"""Scan definitions, config profiles and connectors.

Terms:
    definition: A graph of steps, each of which runs one tool.
    config profile: A saved set of tool options, to which a step refers by name.
    connector: A tool that is packaged as a container image.
"""
