"""The scan pipeline: which subjects get a job, and how jobs reach scan workers and come back."""
