"""The scanner: tools, built-in probes and the scan worker that runs them."""
