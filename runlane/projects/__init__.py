"""Projects: rule-based sets of assets."""
