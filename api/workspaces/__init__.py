"""The platform API for workspaces."""
