"""The API for pauses, which keep new scan jobs from starting."""
