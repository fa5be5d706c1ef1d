"""The Model Context Protocol (MCP) endpoint, through which AI agents use work items and scan results."""
