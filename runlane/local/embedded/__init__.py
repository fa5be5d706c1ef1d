"""A local installation: Runlane and its servers on one machine, without Docker or root."""
