"""The transports, each of which sends deliveries to one kind of integration, such as Slack or Jira.

They share an HTTP client that prevents server-side request forgery (SSRF).
"""
