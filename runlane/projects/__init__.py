"""Projects: named sets of assets (hosts), whose members are selected by rules."""
