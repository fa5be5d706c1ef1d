"""Read-only views of runs, steps and jobs: lists, progress, and why something waits or has failed."""
