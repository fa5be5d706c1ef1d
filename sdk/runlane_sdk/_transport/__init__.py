"""How the SDK talks to the API and to a worker. Private to Runlane."""
