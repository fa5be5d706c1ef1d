from runlane.tools.adapters.adapter import ToolJob
from runlane.tools.adapters.jobs import require_url
from runlane.tools.records import MalformedRecord
from runlane.tools.urls import MalformedUrl, parse_url


def job_origin(job: ToolJob) -> str:
    return parse_url(require_url(job)).origin


def parse_origin(text: str) -> str:
    """Return the origin of a reported URL, or raise `MalformedRecord` if the URL is invalid."""
    try:
        return parse_url(text).origin
    except MalformedUrl as error:
        raise MalformedRecord(f"Field 'url' is invalid. {error}") from error
