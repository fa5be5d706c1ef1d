"""The engine's jobs: how they are created, and how those of tasks, children, undos and waits end."""
