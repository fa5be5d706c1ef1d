"""Notification rules, inboxes and feeds."""
