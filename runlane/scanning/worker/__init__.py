"""The scan worker. It runs on untrusted hosts and has no access to the database or the event bridge."""
