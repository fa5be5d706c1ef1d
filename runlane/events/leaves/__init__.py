"""The definitions of all event types, with one module per subject area.

Source: Event bridge, Domains in the catalog.
"""
