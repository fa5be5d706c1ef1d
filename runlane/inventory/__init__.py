"""The inventory: targets, projects, and the hosts, services, URLs and findings merged from scan results."""
