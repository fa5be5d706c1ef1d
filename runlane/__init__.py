"""Runlane is a self-hosted engine for durable Python workflows and background tasks, built on Temporal.
It includes an attack-surface scanner.
"""
