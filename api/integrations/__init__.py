"""The API for integrations, such as webhooks, and the messages sent to them (deliveries)."""
