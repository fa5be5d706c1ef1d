"""Runlane runs durable Python workflows on Temporal, with retries, approvals and compensation.
It includes an attack-surface scanner.
"""
