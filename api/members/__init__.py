"""Members, invitations and permission groups."""
