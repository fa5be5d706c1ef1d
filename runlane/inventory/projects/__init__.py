"""Projects: named sets of assets, whose members are selected by rules."""
