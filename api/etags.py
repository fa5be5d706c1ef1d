"""Entity tags for optimistic concurrency control.

Source: RFC 9110 (If-Match), RFC 6585 (428).
"""

import re
from typing import Annotated, Final, Protocol

from fastapi import Header, Response

from runlane.core.errors import PreconditionRequired, Stale

_TAG: Final = re.compile(r'"(\d{1,9})"\Z')

IfMatch = Annotated[
    str | None,
    Header(alias="If-Match", max_length=100, description="The `ETag` returned when the resource was read."),
]


def etag(version: int) -> str:
    return f'"{version}"'


def parse_if_match(if_match: str | None) -> int:
    """Return the version in an `If-Match` header.

    Raises:
        PreconditionRequired: `etag.required`, if the header is missing.
        Stale: `etag.stale`, if it is not a tag that this API issues.
    """
    if if_match is None:
        raise PreconditionRequired(
            "The If-Match header is missing. Fetch the resource and send its ETag in that header."
        )
    tag = _TAG.match(if_match)
    if tag is None:
        raise Stale("If-Match is not a valid ETag. Fetch the resource and send its ETag, with the quotes.")
    return int(tag[1])


class _Versioned(Protocol):
    @property
    def version(self) -> int: ...


def with_etag[VersionedT: _Versioned](response: Response, resource: VersionedT) -> VersionedT:
    """Set the response's `ETag` header to a resource's version, and return the resource."""
    response.headers["ETag"] = etag(resource.version)
    return resource
