"""Event delivery to webhooks, chat services and issue trackers."""
