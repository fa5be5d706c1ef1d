"""Merging of scan results into the inventory. `merge` is the entry point."""
