"""The pipeline that reads advisories, extracts their claims and decides on the facts."""
