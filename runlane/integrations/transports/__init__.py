"""The classes (transports) that send messages to each kind of integration, such as Slack or Jira.

They share an HTTP client that prevents server-side request forgery (SSRF).
"""
