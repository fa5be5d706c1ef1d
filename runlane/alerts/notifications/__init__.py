"""Notifications for users: the rules that route them, their storage and their live streaming.

Terms:
    digest: A notification that summarizes many similar events.
    mute: A temporary suppression of notifications.
"""
