"""The `runlane demo` command: two orders, a scan, and the proof that each was recorded once."""
