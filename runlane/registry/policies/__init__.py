"""Restrictions on scanning: pauses, rate limits, blackout windows and exclusions.

Terms:
    blackout window: A one-off or weekly period during which jobs do not start.
    exclusion: A domain, host, network or port that must not be scanned.
"""
