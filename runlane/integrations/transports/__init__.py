"""The code that sends to each kind of integration (its transport), and a shared SSRF-safe HTTP client."""
