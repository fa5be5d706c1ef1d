"""State machines and shared events of jobs, steps and runs."""
