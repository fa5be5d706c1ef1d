"""Assets, services, URLs and findings merged from scan results."""
