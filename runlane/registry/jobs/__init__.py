"""The job pipeline: admission, dispatch, claims, staging and finalization."""
