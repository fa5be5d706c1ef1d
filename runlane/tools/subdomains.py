from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from runlane.tools.hosts import MalformedHost, normalize_name
from runlane.tools.records import Fields, MalformedRecord


@dataclass(frozen=True, slots=True)
class SubdomainRecord:
    """A name that exists in DNS. The natural key is `name` within the target."""

    name: str
    records: Mapping[str, tuple[str, ...]]
    """Sorted, unique values in zone file notation, for each of `RECORD_TYPES` that has any."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The A values followed by the AAAA values."""
        return (*self.records.get("A", ()), *self.records.get("AAAA", ()))


def parse_subdomain_record(raw: object) -> SubdomainRecord:
    """Parse `{"name": "app.example.com", "records": {"A": ["192.0.2.7"]}}`, ignoring unknown types."""
    fields = Fields.from_raw(raw)
    return SubdomainRecord(fields.domain("name"), _parse_dns_records(fields.child("records")))


def _parse_dns_records(fields: Fields | None) -> Mapping[str, tuple[str, ...]]:
    if fields is None:
        return {}
    found = {kind: fields.texts(kind, limit=2_000, count=200) for kind in RECORD_TYPES}
    return {kind: tuple(sorted(set(values))) for kind, values in found.items() if values}
