"""The API for workspace members, invitations and permission groups."""
