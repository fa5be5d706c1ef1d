"""How Python values are validated, written as JSON and restored. Private to Runlane."""
