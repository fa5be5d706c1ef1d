"""Incremental parsing of nmap's XML output, for live scans and imported files.

The XML includes text from scanned hosts, so an internal DTD subset is rejected and nesting is limited.

Source: nmap.dtd.
"""

import re
from collections.abc import Callable, Sequence
from typing import Final
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from runlane.core.addresses import parse_address
from runlane.core.hosts import normalize_host
from runlane.scanning.tools.adapters.adapter import RawRecord
from runlane.scanning.tools.portlists import PROTOCOLS
from runlane.scanning.tools.records import MalformedRecord

MAX_DEPTH: Final = 32
"""Maximum element nesting. nmap's own output has nine levels."""
MAX_HOST_ELEMENTS: Final = 500_000
"""The maximum number of XML elements per host, enough to list all 65,535 ports."""


class ElementParser:
    """A parser that calls `on_element` with each completed element and its ancestors, root first.

    Children of the root are discarded afterwards, so only one host is in memory at a time.
    """

    def __init__(self, on_element: Callable[[Element, Sequence[Element]], None]) -> None:
        self._on_element = on_element
        self._builder = TreeBuilder()
        self._ancestors: list[Element] = []
        self._size = 0
        self._parser = expat.ParserCreate()
        self._parser.StartElementHandler = self._start
        self._parser.EndElementHandler = self._end
        self._parser.CharacterDataHandler = self._builder.data
        self._parser.StartDoctypeDeclHandler = self._check_doctype

    @property
    def line(self) -> int:
        return self._parser.CurrentLineNumber

    def feed(self, data: bytes | str, *, is_final: bool = False) -> None:
        """Parse the next piece of XML. Once this has raised `MalformedRecord`, the parser cannot continue."""
        try:
            self._parser.Parse(data, is_final)
        except expat.ExpatError as error:
            raise MalformedRecord(f"The XML is malformed: {expat.ErrorString(error.code)}.") from error

    def _check_doctype(self, _name: str, _system_id: object, _public_id: object, has_subset: int) -> None:
        if has_subset:  # Its entities and attribute defaults can expand a small file to gigabytes.
            raise MalformedRecord("The XML has an internal DTD subset. Remove the […] from its DOCTYPE.")

    def _start(self, name: str, attributes: dict[str, str]) -> None:
        self._size += 1
        if not self._ancestors and name != "nmaprun":
            raise MalformedRecord(f"The root element is <{name:.40}>, not <nmaprun>.")
        if len(self._ancestors) >= MAX_DEPTH:
            raise MalformedRecord(f"The XML is nested more than {MAX_DEPTH} levels deep.")
        if self._size > MAX_HOST_ELEMENTS:
            raise MalformedRecord(
                f"A host in the nmap output has more than {MAX_HOST_ELEMENTS} XML elements."
            )
        self._ancestors.append(self._builder.start(name, attributes))

    def _end(self, name: str) -> None:
        self._ancestors.pop()
        self._on_element(self._builder.end(name), self._ancestors)
        if len(self._ancestors) == 1:
            del self._ancestors[0][:]
            self._size = 0


def attribute(element: Element, path: str, name: str) -> str | None:
    """Return the attribute `name` of the first element at `path`, or None if it is missing or empty."""
    found = element.find(path)
    return None if found is None else found.get(name, "").strip() or None


def read_address(host: Element) -> str:
    """Return the normalized IP address of a `<host>`, or raise `MalformedRecord`."""
    addresses = (item.get("addr", "") for item in host.iterfind("address") if item.get("addrtype") != "mac")
    address = next(addresses, "")
    if parse_address(address) is None:
        raise MalformedRecord(f"Host address {address[:60]!r} is not an IP address.")
    return normalize_host(address)


def read_port(port: Element, address: str) -> RawRecord:
    """Convert an open `<port>` to a port record, or raise `MalformedRecord`."""
    # Without a probe, the name is a guess from the port number, which must not replace a known service.
    service = attribute(port, "service[@method='probed']", "name")
    service = None if service in {"unknown", "tcpwrapped"} else service
    is_tls = attribute(port, "service", "tunnel") == "ssl" or service == "ssl"
    is_plain = service not in {None, "https"}
    return {
        **read_port_number(port),
        "address": address,
        "banner": attribute(port, "script[@id='banner']", "output"),
        "tls": is_tls if is_tls or is_plain else None,
        "service": service,
        "product": attribute(port, "service", "product"),
        "version": attribute(port, "service", "version"),
        "version_info": attribute(port, "service", "extrainfo"),
        "cpe": texts(port, "service/cpe"),
    }


def read_port_number(port: Element) -> RawRecord:
    """Return the `port` and `protocol` of a `<port>` element, or raise `MalformedRecord`."""
    number, protocol = port.get("portid", ""), port.get("protocol", "")
    if not re.fullmatch("[0-9]{1,5}", number) or protocol not in PROTOCOLS:
        raise MalformedRecord(f"Port {number:.20}/{protocol:.20} is not a TCP or UDP port.")
    return {"port": int(number), "protocol": protocol}


def texts(element: Element, path: str) -> list[str]:
    return [item.text.strip() for item in element.iterfind(path) if item.text]
