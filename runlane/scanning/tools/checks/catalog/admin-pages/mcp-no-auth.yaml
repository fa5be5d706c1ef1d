id: mcp-no-auth
name: MCP server without authentication
severity: high
description: >-
  A Model Context Protocol server lists its tools for anyone. No tool was called, so the calls may still be
  protected. The severity is `info` if every tool declares that it only reads.
remediation: Answer `401` to requests without a valid bearer token, or bind the server to `127.0.0.1`.
cwe: [CWE-306]
references: ['https://modelcontextprotocol.io/specification/2025-06-18/basic/authorization']
tested_with: MCP Python SDK
possible: true
http:
  applies_to: pages
  detector: mcp
