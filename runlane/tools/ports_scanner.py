from dataclasses import dataclass
from typing import Final

from runlane.tools.portlists import PROTOCOLS
from runlane.tools.records import Fields, MalformedRecord


@dataclass(frozen=True, slots=True)
class PortRecord:
    """An open port. The natural key is `port` and `protocol` within the asset."""

    port: int
    protocol: str
    address: str
    """The normalized IP address that was scanned."""
    banner: str | None
    """The text that the service sent on connect."""
    tls: bool | None
    """Whether a TLS handshake succeeded, or None if none was attempted."""


def parse_port_record(raw: object) -> PortRecord:
    fields = Fields.from_raw(raw)
    address = fields.host("address")
    if not _is_address(address):
        raise MalformedRecord(f"Field 'address' must be an IP address, not {address!r}.")
    return PortRecord(
        port=fields.integer("port", 1, 65_535),
        protocol=fields.one_of("protocol", PROTOCOLS),
        address=address,
        banner=fields.excerpt("banner", 1_024),
        tls=fields.flag("tls"),
    )


def _is_address(host: str) -> bool:
    # A normalized name never contains a colon or ends in a number.
    return ":" in host or host.rpartition(".")[2].isdigit()
