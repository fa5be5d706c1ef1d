"""The definitions of all event types, with one module per subject area.

Source: event bridge specification, "Domains in the catalog".
"""
