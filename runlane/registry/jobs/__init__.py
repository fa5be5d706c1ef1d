"""The job pipeline: creation, dispatch, claims, staging and finalization."""
