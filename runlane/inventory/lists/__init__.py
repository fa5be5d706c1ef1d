"""The read-only lists and totals of the inventory."""
