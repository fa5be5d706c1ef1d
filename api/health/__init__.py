"""The health checks, which feed `runlane doctor`, the console and the alert, and their routes."""
