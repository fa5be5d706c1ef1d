"""One transport per integration kind, and the SSRF-guarded HTTP client that they share."""
