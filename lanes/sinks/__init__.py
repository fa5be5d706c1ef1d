"""The sinks, one for each lane."""
