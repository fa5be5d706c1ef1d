"""The embedded stack: Runlane and its servers on one machine, without Docker or root."""
