"""The API for notifications, their rules and mutes."""
