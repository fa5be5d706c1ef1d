"""The event handler of each lane."""
