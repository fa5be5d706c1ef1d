apiVersion: v2
name: runlane
description: Runlane's processes, for existing PostgreSQL, Redis, S3 and Temporal servers.
version: 0.5.0
appVersion: 0.5.0
