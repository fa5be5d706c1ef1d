from dataclasses import dataclass
from typing import Final

from runlane.tools.records import Fields, digest


@dataclass(frozen=True, slots=True)
class UrlRecord:
    """A URL found by a crawl. The natural key is `key`, the hash of `url`."""

    key: bytes
    url: str
    host: str
    port: int
    status: int | None
    """None if the URL was seen but not requested."""
    content_type: str | None
    depth: int
    """The number of links from the start page."""
    source: str


def parse_url_record(raw: object) -> UrlRecord:
    fields = Fields.from_raw(raw)
    url = fields.url("url")
    return UrlRecord(
        key=digest(str(url)),
        url=str(url),
        host=url.host,
        port=url.port,
        status=fields.integer_or_none("status", 100, 999),
        content_type=fields.excerpt("content_type", 200),
        depth=fields.integer("depth", 0, 1_000),
        source=fields.one_of("source", URL_SOURCES),
    )
