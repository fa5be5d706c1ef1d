"""Notifications for users: the rules that route them, their storage and their live streaming."""
