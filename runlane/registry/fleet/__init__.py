"""Server-side records of scan workers: enrollment, credentials, presence and routing."""
