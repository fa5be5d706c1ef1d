"""The API for exclusions: domains, hosts, networks and ports that must not be scanned."""
